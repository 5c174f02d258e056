"""Tracks the features that one batch has given up. Each failed attempt adds more, until the plain loop remains."""

from __future__ import annotations

import traceback
from collections.abc import Iterable

from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.decisions.faults import fault_report, is_due_to_the_loss, raises_faults
from wavelet.decisions.refusal import Code, Feature, Refusal, Refused, Scope, refusal_for
from wavelet.exchange import ExchangeError
from wavelet.optimizations.microbatches.verdict import Verdict
from wavelet.waves.turns import NoProgressError


class Retry:
    """The refusals that hold for the next attempt at a batch.

    Args:
        is_bounded: Whether a budget may leave no room for the whole batch, so that another check is always worthwhile.

    Attributes:
        refusals: The refusal for each feature that was given up.
        must_stay_whole: Whether the refusal to split holds even if the user has asked for a number of microbatches.
        cause: The error that a microbatch has raised, unless that was a refusal.
        fault_report: The warning for a fault in Wavelet's own code. It is given only once the batch has run: if the
            plain loop raises too, the error is the user's.
    """

    def __init__(self, *, is_bounded: bool = False) -> None:
        self._is_bounded = is_bounded
        self._was_rechecked = False
        self._was_rescaled = False
        self.refusals: dict[Feature, Refusal] = {}
        self.must_stay_whole = False
        self.cause: Exception | None = None
        self.fault_report = ""

    def give_up(self, refusals: Iterable[Refusal]) -> None:
        """Turn off the features that ``refusals`` name, for the later attempts."""
        for refusal in refusals:
            self.refusals[refusal.feature] = refusal

    def start_over(self) -> None:
        """Forget the refusals, since the batch will run as in the plain loop for another reason."""
        self.refusals.clear()
        self.must_stay_whole = False
        self.cause = None

    def after_split_failed(self, error: Exception, verdict: Verdict | None) -> None:
        """Have the split checked again if that may help, and otherwise give it up.

        Args:
            error: The error that a microbatch raised.
            verdict: The result of the check that allowed the split, or None if there was no check.
        """
        refusal = refusal_for(error, "a microbatch").of(Feature.SPLIT)
        if not isinstance(error, Refused):
            self.cause = error
        if self.cause is error or verdict is None or refusal.scope is Scope.THIS_BATCH:
            self.give_up([refusal])
            self.must_stay_whole = True
        elif self._was_rechecked or not (self._is_bounded or verdict.may_recheck()):
            self.give_up([refusal])
        elif refusal.code is Code.LOSS_RESCALED and not (self._is_bounded or self._was_rescaled):
            # Comparing losses is enough to confirm a factor, but a budget may leave no room for that.
            self._was_rescaled = True
            verdict.note_rescaled()
        else:
            self._was_rechecked = True
            verdict.recheck()
        if verdict is not None and Feature.SPLIT in self.refusals:
            verdict.note_repeated_whole(self.refusals[Feature.SPLIT])

    def after_fault(self, fault: Exception) -> None:
        """Give up every optimization, since Wavelet's own code has raised."""
        self.note_fault(fault)
        self.after_split_failed(fault, None)
        refusal = self.refusals[Feature.SPLIT]
        self.give_up([refusal.of(Feature.TOKENS), refusal.of(Feature.INSIDE)])

    def note_fault(self, fault: Exception) -> None:
        """Keep the warning for a fault, or raise the fault if the environment asks for that."""
        if raises_faults():
            raise fault
        self.keep_report(fault_report(fault))
        drop_frames(fault)

    def keep_report(self, report: str) -> None:
        """Keep the warning for a fault that other code has handled."""
        self.fault_report = report

    def warn_of_fault(self) -> None:
        """Issue the stored warning about a fault, if there is one."""
        if self.fault_report:
            warn(self.fault_report, ScheduleWarning)


def may_be_due_to_splitting(error: Exception) -> bool:
    """Whether the loss might not raise this error on the whole batch."""
    return is_due_to_the_loss(error) and not isinstance(error, (NoProgressError, ExchangeError))


def drop_frames(error: BaseException) -> None:
    """Free the activations that a handled error's frames hold, and those of the error behind a `Refused`."""
    traceback.clear_frames(error.__traceback__)
    if isinstance(error, Refused) and error.__context__ is not None:
        drop_frames(error.__context__)
