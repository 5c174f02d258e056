"""Schedules the checks of each kind of batch, and detects a loss that uses operators which were not checked.

A kind is checked at its first batch, and again after 8, 64, 512, ... batches, so the checks take an ever smaller share
of a run. After an inconclusive check the next one comes 1, 4, 16, ... batches later, but never later than the next
regular check.
"""

from __future__ import annotations

import sys
from collections.abc import Set
from dataclasses import dataclass
from typing import Annotated

from wavelet.decisions.refusal import Code, Refused, Scope
from wavelet.decisions.stored import Key, StoredRecord
from wavelet.model.graph import Graph

FIRST_RECHECK = 8
"""The batch of the first regular recheck. By then the weights have moved, so terms and adapters that start at zero have
a gradient."""
GROWTH = 8
"""The factor between regular checks, which makes three of them in a run of 300 steps."""
FIRST_REGULAR_AUDIT = 64
"""The batch of the first audit that no change has caused. An audit takes up to six steps. A run of a few hundred steps
can afford only this audit, beside the audits of its first batch and its first update."""
_FIRST_LOOK, _LONGEST_WITHOUT_LOOK = 4, 64
"""The first result of `next_look`, and its longest interval. A vain try costs at most a step, or under 2% of a run."""
_RETRY_GROWTH = 4
_NEVER = sys.maxsize
_RESHAPING = (
    *("View", "UnsafeView", "Reshape", "Clone", "Expand", "Alias"),
    *("Slice", "Squeeze", "Unsqueeze", "ToCopy", "AsStrided"),
)
"""The name prefixes of the autograd nodes whose presence depends on a batch's shape."""
_OUTSIDE_CHECKS = {"CtcLossBackward1": "CtcLossBackward0"}
"""Maps a node that torch makes under a dispatch mode, as in a check, to the node that a real forward has."""


@dataclass
class CheckSchedule(StoredRecord):
    """The timing of one check for one kind of batch.

    Args:
        num_batches: The number of batches of this kind so far.
        due_at: The value of ``num_batches`` at the next check.
        num_inconclusive: The number of consecutive inconclusive checks.
        passed_at: The number of the batch at which the check last passed; None if there is no pass to withdraw.
    """

    num_batches: Annotated[int, Key("seen")] = 0
    due_at: Annotated[int, Key("due")] = 0
    num_inconclusive: Annotated[int, Key("retries")] = 0
    passed_at: Annotated[int | None, Key("passed_at")] = None

    @property
    def is_due(self) -> bool:
        """Whether the next batch must be checked."""
        return self.num_batches >= self.due_at

    @property
    def has_run(self) -> bool:
        """Whether there has been a check since the start, or since `restart`."""
        return self.due_at > 0

    @property
    def is_over(self) -> bool:
        """Whether there will be no further check."""
        return self.due_at == _NEVER

    def count_batch(self) -> None:
        """Count a batch of this kind."""
        self.num_batches += 1

    def wait_for_next_audit(self, period: int | None) -> None:
        """Make the next audit due after ``period`` batches, or at a growing interval if that is None."""
        self.wait(period or max(FIRST_REGULAR_AUDIT, GROWTH * self.num_batches) - self.num_batches)

    def restart(self) -> None:
        """Check the next batch as if it were the first."""
        self.due_at = 0
        self.withdraw()

    def check_next_batch(self) -> None:
        """Make a check due."""
        self.due_at = self.num_batches

    def wait(self, num_batches: int) -> None:
        """Make the next check due after so many more batches."""
        self.due_at = self.num_batches + num_batches

    def note_pass(self, batch_number: int) -> None:
        """Remember a pass, so that a later failure can say since when gradients may be wrong."""
        self.passed_at = batch_number

    def withdraw(self) -> None:
        """Forget the last pass."""
        self.passed_at = None

    def note_decided(self) -> None:
        """End a series of inconclusive checks."""
        self.num_inconclusive = 0

    def postpone(self, scope: Scope = Scope.UNTIL_NEXT_CHECK, *, is_urgent: bool = False) -> None:
        """Set when the next check is due, after a pass or after a refusal with ``scope``.

        With ``is_urgent``, checks are due after 1, 2 and 4 batches too.
        """
        regular = self._next_regular(is_urgent=is_urgent)
        if scope is Scope.FOREVER:
            self.due_at = _NEVER
        elif scope is Scope.UNTIL_RETRY:
            self.due_at = min(regular, self.num_batches + _RETRY_GROWTH**self.num_inconclusive)
            self.num_inconclusive += 1
        else:
            self.due_at = regular

    def _next_regular(self, *, is_urgent: bool) -> int:
        if is_urgent and self.num_batches < FIRST_RECHECK:
            return min(FIRST_RECHECK, max(1, 2 * self.num_batches))
        due_at = FIRST_RECHECK
        while due_at <= self.num_batches:
            due_at *= GROWTH
        return due_at


def next_look(batch_number: int) -> int:
    """Return the number of the batch at which to look again for a gain, after finding none at ``batch_number``.

    The model or the loss may change meanwhile, as when layers are unfrozen or images are resized in stages. The looks
    come at the batches 4, 8, 16, 32 and 64, and then at every 64th.
    """
    if batch_number >= _LONGEST_WITHOUT_LOOK:
        return (batch_number // _LONGEST_WITHOUT_LOOK + 1) * _LONGEST_WITHOUT_LOOK
    return max(_FIRST_LOOK, 1 << batch_number.bit_length())


def operators_of(graph: Graph) -> set[str]:
    """Return the kinds of node in a graph, except the kinds that depend on the batch's shape."""
    names = (kind.__name__ for kind in graph.kinds)
    return {_OUTSIDE_CHECKS.get(name, name) for name in names if not name.startswith(_RESHAPING)}


def require_checked_operators(
    graph: Graph, checked: set[str], added: Set[str] = frozenset(), observed: Set[str] = frozenset()
) -> None:
    """Raise `Refused` if a loss has a kind of node that was neither ``checked`` nor ``added`` by Wavelet.

    The kinds of operator that an `OperatorObserver` has ``observed`` count as nodes. The new kinds join ``checked``,
    since the check that follows the refusal covers them.
    """
    new = (operators_of(graph) | observed) - checked - added
    if new:
        checked.update(new)
        raise Refused(Code.LOSS_CHANGED, f"the loss has changed since it was checked, and now uses {min(new)}")
