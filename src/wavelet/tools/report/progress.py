"""Shows progress: as a bar on a terminal, and as lines in a log file."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, TextIO

from wavelet._utils.text.tables import significant

if TYPE_CHECKING:
    from rich.progress import Progress

SECONDS_BETWEEN_LINES = 30.0
"""Often enough to see that a run is alive, and a day of training still logs fewer than 3,000 lines."""


def tell(line: str, file: TextIO | None = None) -> None:
    """Print a line at once, by default on standard output. A closed pipe or a full disk must not end the training."""
    with contextlib.suppress(OSError):
        print(line, file=file, flush=True)


def measuring(subject: str, total: float | None = None) -> Bar:
    """Announce a measurement in a log, and return the bar that shows it on a terminal.

    ``subject`` is the phrase that follows the word "measuring", such as ``"the timeline of a copy"``.
    """
    if file := _log_file():
        tell(f"Measuring {subject}.", file)
    return Bar(f"measuring {subject}", total)


def _log_file() -> TextIO | None:
    """Standard output if it is redirected, or standard error if only that is."""
    return next((file for file in (sys.stdout, sys.stderr) if not file.isatty()), None)


class LossLog:
    """Writes the step and the mean loss since the previous line to output that is not a terminal.

    Args:
        total: The number of the run's last step, or None if it is unknown.
    """

    def __init__(self, total: int | None) -> None:
        self._total = total
        self._file = _log_file()
        self._losses: list[float] = []
        self._step, self._rate = 0, 0.0
        self._written_at: float | None = None

    def add(self, step: int, loss: float, samples_per_second: float, *, may_write: bool = True) -> None:
        """Take note of a step, and write a line if it is the first or one is due."""
        self._losses.append(loss)
        self._step, self._rate = step, samples_per_second
        is_due = self._written_at is None or time.monotonic() - self._written_at >= SECONDS_BETWEEN_LINES
        if is_due and may_write:
            self.flush()

    def flush(self) -> None:
        """Write a line for the steps that have none yet."""
        if self._losses and self._file is not None:
            step = f"{self._step}/{self._total}" if self._total else str(self._step)
            loss = significant(sum(self._losses) / len(self._losses))
            tell(f"Step {step}: loss {loss}, {significant(self._rate)} samples/s", self._file)
        self._losses.clear()
        self._written_at = time.monotonic()


class Bar:
    """A progress bar on standard error, with the time left and a note. It is hidden unless that is a terminal.

    Args:
        total: The number of steps that fill the bar, or None if it is unknown.
    """

    def __init__(self, title: str, total: float | None) -> None:
        self._progress = _progress()
        self._task = self._progress.add_task(title, total=total, note="", phase="")

    @property
    def is_visible(self) -> bool:
        """Whether standard error is a terminal, on which the bar is drawn."""
        return not self._progress.disable

    def update(self, done: float, note: str = "", title: str | None = None) -> None:
        """Move to `done`, with `note` behind the bar and, if given, another title."""
        self._progress.update(self._task, completed=done, note=note, description=title)

    def name_phase(self, phase: str) -> None:
        """Show what the bar is waiting for, or nothing."""
        self._progress.update(self._task, phase=phase)

    def say(self, sentence: str) -> None:
        """Print a line above the bar, also where the bar is silent."""
        self._progress.console.print(sentence)

    @contextlib.contextmanager
    def aside(self) -> Iterator[None]:
        """Temporarily take the bar off the screen, so that standard output can be printed to."""
        self.__exit__()
        try:
            yield
        finally:
            self.__enter__()

    def __enter__(self) -> Bar:
        with contextlib.suppress(OSError):  # the terminal may have been closed
            self._progress.start()
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(OSError):
            self._progress.stop()


def _progress() -> Progress:
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    console = Console(stderr=True, highlight=False)
    return Progress(
        TextColumn("{task.description}", markup=False),
        BarColumn(bar_width=None),
        MofNCompleteColumn(),
        TimeRemainingColumn(compact=True),
        TextColumn("{task.fields[note]}", markup=False),
        TextColumn("{task.fields[phase]}", markup=False),
        console=console,
        disable=not console.is_terminal,
        transient=True,
        redirect_stdout=False,
        redirect_stderr=False,
    )
