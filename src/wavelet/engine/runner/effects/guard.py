"""Keeps side effects to once per batch, in a loss that was not written to be called several times.

1. A loss that reaches an iterator, or a file, connection or logger (see `outlets`), runs as in the plain loop from that
   batch on.
2. A call that may be repeated is stopped just before any effect that `noticing` sees. It is undone like any failed
   attempt, and that batch and all later ones run as in the plain loop.
3. A batch also runs as in the plain loop while the loss may write to state that no snapshot holds (see `writes`).
4. Those rules also hold under a budget, which is then given up with a warning.
5. Forward hooks count as a part of the loss, so the activations that one collects in an extra call are removed again.

For example, a step that first prints at batch 100 has its gain until then. That forward is stopped at the ``print``
and repeated plainly, so the line appears once, with the whole batch's values.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torch import nn

from wavelet._utils.blame import delegate
from wavelet._utils.text.warnings import BudgetWarning, ScheduleWarning, warn
from wavelet.decisions.refusal import Code, Refusal, Scope
from wavelet.engine.runner.audit.comparison import AuditAgain
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.effects.noticing import noticing_effects
from wavelet.engine.runner.effects.outlets import outlet_in
from wavelet.engine.runner.effects.signals import SignalGuard
from wavelet.engine.runner.effects.writes.search import WriteSearch
from wavelet.safety.state.large_data import reported_write
from wavelet.safety.state.loss_state import iterator_in
from wavelet.safety.state.reach import Reach
from wavelet.safety.state.rehearsal import is_in_rehearsal
from wavelet.safety.state.user_code import UserCode, WrappedLoss


class _Stopped(BaseException):
    """Leaves the user's code. It is no `Exception`, which a logger would catch."""


class EffectGuard:
    """Applies those rules to one loss. The `Chooser` tells it which calls may be repeated.

    Attributes:
        effect: What the loss has been found to do, such as "prints". It is empty until then.
        signals: Keeps signal handlers out of the calls that may be repeated. A front end enters its ``deferring``.
    """

    def __init__(self, loss: Callable[[nn.Module, Any], Any], *, warns: bool) -> None:
        self._loss = loss
        self._may_be_repeated = False
        self._is_stopping = False  # whether the call that is running must have no effect
        self._searched_batch: int | None = None
        self._batch_alone: int | None = None
        self._has_budget = False
        self._owes_warning = warns
        self._writes = WriteSearch()
        self._unrestored_write = ""  # of the batch that was searched last
        self._is_write_new = False
        self.effect = ""
        self.signals = SignalGuard()

    def user_code(self) -> UserCode:
        """Return where the user's code is, which includes the forward hooks."""
        return UserCode.behind(self._loss)._replace(includes_hooks=True)

    def begin_choice(self, context: BatchContext, shortcut: Refusal | None, *, has_budget: bool) -> Refusal | None:
        """Return why a batch must run as in the plain loop, or None if its features may be chosen.

        This precedes each choice for a batch that overlaps no other. ``shortcut`` is the chooser's own reason for the
        plain loop, if it has one, which saves searching the loss for effects.
        """
        self._has_budget = has_budget
        self._batch_alone = context.number
        refusal = shortcut if shortcut and not self.effect else self.refusal(context)
        self._may_be_repeated = refusal is None
        return refusal

    def end_choice(self, context: BatchContext, choice: BatchChoice) -> None:
        """Note whether the chosen attempt may be abandoned. Any may that overlaps other batches or has a budget."""
        is_alone = context.number == self._batch_alone
        if is_alone:
            self._leave_if_stopped()
        self._may_be_repeated = choice.is_verified or choice.changes_forward or self._has_budget or not is_alone

    def refusal(self, context: BatchContext) -> Refusal | None:
        """Return why a batch must run as in the plain loop, if it must. Warn the first time."""
        if not self.effect and context.number != self._searched_batch:
            self._searched_batch = context.number
            context.model.tree.update()
            reach = context.model.last_search.search(WrappedLoss(self._loss, self.user_code), context.model.tree)
            self.effect = _effect_in(reach, context.model.module)
            if not self.effect:
                self._is_write_new = not self._unrestored_write
                self._unrestored_write = self._writes.finding(self.user_code(), reach, context.model.tree)
        if self.effect:
            text = f"the step {self.effect}, which must happen only once for each batch"
            duration, scope = "From now on", Scope.FOREVER
        elif self._unrestored_write:
            text = f"the step {self._unrestored_write}"
            duration, scope = "As long as that holds,", Scope.THIS_BATCH
        else:
            return None
        may_cost_one_batch = self._is_write_new and not (self.effect or self._has_budget)  # as a first import does
        if self._owes_warning and not may_cost_one_batch:
            self._owes_warning = False
            budget_note = ", and the budget does not hold" if self._has_budget else ""
            warn(
                f"{text}. {duration} it runs without optimizations{budget_note}. Move that code into a callback or "
                "the data loader, or log with self.log.",
                BudgetWarning if self._has_budget else ScheduleWarning,
            )
        return Refusal(Code.CHANGES_STATE, text, scope=scope)

    def call(self, model: nn.Module, batch: Any) -> Any:
        """Call the loss. Raises `AuditAgain` if the call was stopped, so that the batch is chosen anew."""
        if not (self._may_be_repeated or is_in_rehearsal()):
            with self.signals.around_call(may_be_undone=False):
                return delegate(self._loss, model, batch)
        self._leave_if_stopped()
        self._is_stopping = True
        try:
            with self.signals.around_call(may_be_undone=True), noticing_effects(self.notice, sys._getframe()):
                return delegate(self._loss, model, batch)
        finally:
            self._is_stopping = False
            self._leave_if_stopped()  # also if the loss has caught `_Stopped`

    def notice(self, effect: str) -> None:
        """Stop the running call if it may be repeated. A front end calls this for an effect that only it knows."""
        if self._is_stopping:
            self.effect = self.effect or effect
            raise _Stopped

    def _leave_if_stopped(self) -> None:
        """Return to the runner's loop if an effect is known. A check takes that for a failure, and goes on."""
        if self.effect:
            raise AuditAgain(f"the step {self.effect}")


@dataclass(frozen=True)
class GuardedLoss(WrappedLoss):
    """A loss or an evaluation function whose effects happen once for each batch, with the ``guard`` that sees to it."""

    guard: EffectGuard


def once_for_each_batch(loss: Callable[[nn.Module, Any], Any], *, warns: bool = True) -> GuardedLoss:
    """Give a function the stricter rule, for one synchronous engine. ``warns`` reports the first lost gain."""
    guard = EffectGuard(loss, warns=warns)
    return GuardedLoss(guard.call, guard.user_code, guard)


def guard_of(loss: Any) -> EffectGuard | None:
    """Return the guard of an engine's loss function, or None if that has the usual rules."""
    return loss.guard if type(loss) is GuardedLoss else None


def _effect_in(reach: Reach, model: nn.Module) -> str:
    if outlet := outlet_in(reach):
        return f"uses {outlet}"
    if iterator := iterator_in(reach):
        return f"takes from the iterator {iterator!r}"
    if name := reported_write(model):  # compiled code has written it, so the source does not show that
        return f"changes {name!r}"
    return ""
