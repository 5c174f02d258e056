"""What the exact waves have done so far, for the summary. This file does not import torch."""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from wavelet._utils.text.warnings import OptionWarning, warn

MAX_MISSED = 10
"""The steps in a row without an overlap that cause the warning. An evaluation or a checkpoint costs only one."""
_MAX_CAUSES = 3
"""How many causes are printed, so that the summary stays a few lines long."""


@dataclass
class WaveCounts:
    """The counts of one request for the waves. A step is an exchange that a further forward has followed.

    Attributes:
        overlapped: The steps whose gradient was mostly still unused when the next forward began.
        missed: How many other steps there were, for each cause.
        obstacle: Why the waves do not run at present, or an empty string.
        seconds: The time from the first forward to the latest.
        seconds_waiting: The time in which this rank has waited for the others' gradients.
    """

    overlapped: int = 0
    missed: Counter[str] = field(default_factory=Counter)
    obstacle: str = "no gradient has been exchanged with another rank"
    seconds: float = 0.0
    seconds_waiting: float = 0.0

    def __post_init__(self) -> None:
        self._started: float | None = None
        self._num_missed_in_a_row = 0
        self._has_warned = False

    def note_forward(self) -> None:
        """Advance the clock."""
        now = time.perf_counter()
        self._started = self._started or now
        self.seconds = now - self._started

    def count_step(self, cause: str) -> None:
        """Count a step that has overlapped, or that has not for a ``cause``."""
        self.obstacle = cause
        if not cause:
            self.overlapped += 1
            self._num_missed_in_a_row = 0
            return
        self.missed[cause] += 1
        self._num_missed_in_a_row += 1
        if self._num_missed_in_a_row == MAX_MISSED:
            self.warn_of(cause)

    def warn_of(self, obstacle: str) -> None:
        """Note a lasting obstacle. Only the first gets a warning."""
        self.obstacle = obstacle
        if not self._has_warned:
            self._has_warned = True
            warn(
                f"the exact waves do not overlap the forward, because {obstacle}. The training stays the same.",
                OptionWarning,
            )

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Surround a wait for the other ranks."""
        started = time.perf_counter()
        try:
            yield
        finally:
            self.seconds_waiting += time.perf_counter() - started
            self.seconds = max(self.seconds, self.seconds_waiting)  # the last wait has no later forward

    def __str__(self) -> str:
        num_steps = self.overlapped + self.missed.total()
        if not num_steps:
            return f"Waves: off, since {self.obstacle}" if self.obstacle else "Waves: no step has followed the first"
        lines = [
            f"Waves: {self.overlapped:,} of {num_steps:,} steps overlapped ({self.overlapped / num_steps:.0%}), "
            f"and this rank waited for {self.seconds_waiting:.1f} s of {self.seconds:.1f} s"
        ]
        causes = self.missed.most_common()
        lines += (f"  {count:,} did not, since {cause}" for cause, count in causes[:_MAX_CAUSES])
        if num_others := sum(count for _, count in causes[_MAX_CAUSES:]):
            lines.append(f"  {num_others:,} did not for other reasons")
        return "\n".join(lines)
