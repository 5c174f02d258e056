"""Verifying that a whole batch which skips tokens leaves the plain loop's values in the modules' attributes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from wavelet.waves.checks.assignments import Assignments
from wavelet.waves.ledger import Ledger
from wavelet.waves.microbatches.forward_verification import ForwardVerification
from wavelet.waves.refusal import Code, Refused


class AssignmentVerification(ForwardVerification):
    """Also records the forward's assignments. ``ledger`` is the attempt's, and the other arguments are the base's."""

    def __init__(self, ledger: Ledger, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._assignments = Assignments(self._tree.by_id, partial(_has_skipped, ledger))

    @contextmanager
    def forward(self) -> Iterator[None]:
        """Surround the call of the loss function."""
        with super().forward(), self._assignments.recording():
            yield

    def require_plain_attributes(self) -> None:
        """Verify that the forward has changed nothing but bookkeeping that cannot depend on skipped tokens."""
        with self._assignments.without_bookkeeping():
            changed = self._state.changed(by_value=False, strictly=False)
        if name := changed or self._assignments.unlike_plain_loop(self._tree.named_modules):
            raise Refused(Code.CHANGES_STATE, f"the forward changes {name!r}")


def _has_skipped(ledger: Ledger) -> bool:
    """Whether any tensor holds stand-ins for skipped tokens, or any layer has put off some of its products."""
    return ledger.has_padding or ledger.products.computed < ledger.products.total
