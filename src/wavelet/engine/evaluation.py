"""Evaluates batches with skipping and the fast kernels, for the `Evaluator`, the trainers and the commands."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from wavelet.tape.entry.adoption import Adopter
from wavelet.tape.entry.scopes import Scope, leave_alone, on_this_thread
from wavelet.tape.savings import Savings
from wavelet.tape.switches import Switches
from wavelet.waves.schedules import Schedule
from wavelet.waves.schedules.whole import whole_batch

_NOT_WANTED = "the options leave skipping and all kernels off"


class FastEvaluation:
    """Optimizes each model that is called within `batch`.

    Args:
        switches: The options with which models are optimized, or None if torch runs them alone.

    Attributes:
        savings: The counts of the last batch, or None before the first. They grow while its lazy results are read.
    """

    def __init__(self, switches: Switches | None) -> None:
        self._switches = switches
        self._adopter: Adopter | None = None
        self.savings: Savings | None = None

    @property
    def schedule(self) -> Schedule:
        """How the last batch ran, and why."""
        if self.savings is None:
            return Schedule("undecided")
        return whole_batch(self.savings) if self._switches else Schedule("serial", reason=_NOT_WANTED)

    def scope(self, savings: Savings) -> Scope:
        """Return a scope that optimizes models, and counts in ``savings``."""
        if self._switches is None:
            return leave_alone
        self._adopter = self._adopter or Adopter(self._switches)
        return partial(self._adopter.claim, savings)

    @contextmanager
    def batch(self) -> Iterator[None]:
        """Surround the user's code for one batch, or for a whole pass."""
        savings = self.savings = Savings()
        with on_this_thread(self.scope(savings)):
            yield

    def close(self) -> None:
        """Restore torch and release the memory that is kept for reuse, until the next batch."""
        self._adopter = None
