"""The plan for one batch."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, NamedTuple

from wavelet._utils.waiting import Turns
from wavelet.microbatches.split import Split
from wavelet.tape.switches import Switches
from wavelet.waves.progress_events import Watcher
from wavelet.waves.schedules import Schedule

if TYPE_CHECKING:
    from wavelet.engine.runner.inside.modules import InsideModules


def _unwatched(index: int, turns: Turns) -> AbstractContextManager[Watcher]:
    return nullcontext(Watcher())


class BatchChoice(NamedTuple):
    """How a batch will run.

    Args:
        split: The microbatches, or the whole batch.
        schedule: The order of the forwards and backwards. Its ``reason`` says why microbatches get only one wave.
        switches: The options of the tape, or None if torch runs the models alone.
        unskipped: Why a budget has turned off the skipping that the options allow, or an empty string.
        notes: What a budget has done without, or has needed, in clauses for the user.
        watch: A function that returns the context for a microbatch's forward, which yields the watcher of its backward.
        inside: Runs modules as microbatches, if a budget needs that.
        is_bounded: Whether the batch must take no more memory than a budget has measured for it.
    """

    split: Split
    schedule: Schedule
    switches: Switches | None
    notes: tuple[str, ...] = ()
    watch: Callable[[int, Turns], AbstractContextManager[Watcher]] = _unwatched
    inside: InsideModules | None = None
    is_bounded: bool = False
    unskipped: str = ""
