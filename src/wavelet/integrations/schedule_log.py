"""Tells the user of a framework how Wavelet runs the batches, without repeating itself."""

from __future__ import annotations

import logging
import sys
from collections.abc import Hashable
from typing import TYPE_CHECKING

from wavelet.integrations.summary import NUMBER, SUMMARY, is_first_rank

if TYPE_CHECKING:  # the launcher imports this file before the script imports torch
    from wavelet.waves.schedules import Schedule

logger = logging.getLogger("wavelet")

NUM_BATCHES_TO_REPEAT = 20
"""A schedule is logged again only after this many batches in a row, so alternating schedules do not fill the log."""


class ScheduleLog:
    """Logs a line when the schedule is chosen or changes, and counts each batch for the launcher's summary.

    Attributes:
        last: The schedule of the last batch, or None before the first.
    """

    def __init__(self) -> None:
        self.last: Schedule | None = None
        self._seen: set[Hashable] = set()
        self._logged: Hashable = None
        self._num_batches_alike = 0

    def note(self, schedule: Schedule) -> None:
        """Take note of the schedule that a batch has just run."""
        if schedule.name == "undecided":
            return
        SUMMARY.count(schedule)
        kind = _kind(schedule)
        if self.last is None or kind != _kind(self.last):
            self._num_batches_alike = 0
        self._num_batches_alike += 1
        self.last = schedule

        is_new = kind not in self._seen
        has_returned = kind != self._logged and self._num_batches_alike >= NUM_BATCHES_TO_REPEAT
        if is_new or has_returned:
            self._seen.add(kind)
            self._logged = kind
            _log(schedule)


def _kind(schedule: Schedule) -> Hashable:
    """Return a key for comparing schedules.

    The key ignores what varies from batch to batch: the fraction of work saved and the numbers in the reason's text.
    """
    return schedule.name, schedule.microbatches, schedule.waves, schedule.trimmed, NUMBER.sub("", schedule.reason)


def _log(schedule: Schedule) -> None:
    is_silenced = logger.level > logging.INFO
    if is_silenced or not is_first_rank():
        return
    if logger.isEnabledFor(logging.INFO) and logger.hasHandlers():
        if schedule.name == "asynchronous":  # the synchronous engine has logged its schedule there itself
            logger.info("%s", schedule)
        return
    line = f"Wavelet: {schedule}"
    if tqdm := sys.modules.get("tqdm"):
        tqdm.tqdm.write(line, file=sys.stderr)  # above the framework's progress bar, and not into it
    else:
        print(line, file=sys.stderr)
