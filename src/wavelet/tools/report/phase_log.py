"""Says which phase a command is in, and adds up the time of each.

A *phase* is slow work other than the training steps themselves, such as loading the model or checking a loss.
"""

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext

from wavelet._utils.phases import Phase
from wavelet.tools.report.progress import Bar, tell

_SENTENCES = {
    Phase.READING: "Reading the data.",
    Phase.IMPORTING: "Importing torch.",
    Phase.TOKENIZING: "Loading the tokenizer, and tokenizing the examples.",
    Phase.LOADING: "Loading the model.",
    Phase.BUILDING_KERNELS: "Compiling C++ code for this machine. Later runs reuse it.",
    Phase.CHECKING: "Checking whether this loss allows microbatches.",
    Phase.MEASURING: "Measuring the memory of a step.",
    Phase.VALIDATING: "Validating the model.",
}


class Stopwatch:
    """Divides the time since it was made among the phases, given the running totals of a `PhaseLog`."""

    def __init__(self, totals: Mapping[Phase, float]) -> None:
        self._totals, self._before, self._start = totals, dict(totals), time.perf_counter()

    def seconds(self) -> float:
        """The seconds since the stopwatch was made."""
        return time.perf_counter() - self._start

    def by_phase(self) -> dict[Phase, float]:
        """The seconds of each phase that has occurred."""
        spent = {phase: total - self._before.get(phase, 0.0) for phase, total in dict(self._totals).items()}
        return {phase: seconds for phase, seconds in spent.items() if seconds}

    def outside_phases(self) -> float:
        """The seconds in which no phase ran."""
        return self.seconds() - sum(self.by_phase().values())


class PhaseLog:
    """Prints a line when a phase first begins. Give its `surround` to `wavelet._utils.phases.listening`.

    Attributes:
        seconds: The time spent in each phase so far, excluding the phases nested in it.
    """

    def __init__(self) -> None:
        self.seconds: dict[Phase, float] = {}
        self._bar: Bar | None = None
        self._open: list[Phase] = []
        self._made_at = self._changed_at = time.perf_counter()

    def age(self) -> float:
        """The seconds since this log was made."""
        return time.perf_counter() - self._made_at

    def stopwatch(self) -> Stopwatch:
        """Start timing from now."""
        return Stopwatch(self.seconds)

    @contextmanager
    def shown_on(self, bar: Bar) -> Iterator[None]:
        """Show the current phase on the progress bar `bar` while this context is active."""
        self._bar = bar
        try:
            yield
        finally:
            self._bar = None

    @contextmanager
    def surround(self, phase: Phase) -> Iterator[None]:
        """Name and time one occurrence of a phase."""
        self._count_time()
        if phase not in self.seconds:
            self.seconds[phase] = 0.0
            self.tell(_SENTENCES[phase])
        self._open.append(phase)
        self._show_current()
        try:
            yield
        finally:
            self._count_time()
            self._open.remove(phase)
            self._show_current()

    def tell(self, line: str) -> None:
        """Print a line without disturbing the bar."""
        with self._bar.aside() if self._bar and self._bar.is_visible else nullcontext():
            tell(line)

    def _count_time(self) -> None:
        now = time.perf_counter()
        if self._open:
            self.seconds[self._open[-1]] += now - self._changed_at
        self._changed_at = now

    def _show_current(self) -> None:
        if self._bar:
            self._bar.name_phase(f"{self._open[-1].value}…" if self._open else "")
