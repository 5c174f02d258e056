"""What the audits have found: about one kind of batch, which is saved with the engine, and about the current batch."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from wavelet.engine.synchronous.audit.runs import Reference
from wavelet.engine.synchronous.context import BatchContext
from wavelet.waves.checks.history import CheckSchedule
from wavelet.waves.refusal import Refusal, Scope, refusal_from_state, refusal_to_state
from wavelet.waves.schedules import Audit


@dataclass
class AuditRecord:
    """The audits of one kind of batch.

    Args:
        timing: of the regular audits.
        refusals: of the features that were at fault.
        last: the last audit that has passed.
    """

    timing: CheckSchedule = field(default_factory=CheckSchedule)
    refusals: list[Refusal] = field(default_factory=list)
    last: Audit | None = None

    def note_pass(self, audit: Audit, period: int | None) -> None:
        """Make the next audit due after ``period`` batches, or for None when the next regular check would be."""
        self.last = audit
        self.timing.note_decided()
        if period is None:
            self.timing.postpone()
        else:
            self.timing = replace(self.timing, due_at=self.timing.num_batches + period)

    def note_fault(self, refusal: Refusal) -> None:
        """Keep a feature off, and audit the next batch, which has the others again."""
        self.refusals.append(refusal)
        self.timing.check_next_batch()

    def state_dict(self) -> dict[str, Any]:
        """Return plain values."""
        return {
            **self.timing.state_dict(),
            "refusals": list(map(refusal_to_state, self.refusals)),
            "last": self.last and [self.last.batch, self.last.error],
        }

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> AuditRecord:
        """Restore what `state_dict` returned."""
        refusals = list(map(refusal_from_state, state["refusals"]))
        return cls(CheckSchedule.from_state(state), refusals, state["last"] and Audit(*state["last"]))


@dataclass
class BatchAudit:
    """The audit of one batch, over all of its attempts.

    Args:
        context, record: the batch, and what is known about its kind.
        checks_before: how many checks had run before it.
        reference: once that has been computed, and until the audit is settled.
        rounding: the plain loop's own, once that has been measured.
        suspect: the feature that was given up last, if any was.
        passed: its result, if it has passed.
        is_settled: whether it has passed, or cannot be made.
    """

    context: BatchContext
    record: AuditRecord
    checks_before: int
    reference: Reference | None = None
    rounding: float | None = None
    suspect: Refusal | None = None
    passed: Audit | None = None
    is_settled: bool = False

    def note_reference(self, reference: Reference | None) -> None:
        """Keep what the plain loop has computed. If it could not be run, a later batch is audited instead."""
        self.reference = reference
        if reference is None:
            self.is_settled = True
            self.record.timing.postpone(Scope.UNTIL_RETRY)

    def note_rounding(self, rounding: float) -> None:
        """Keep the plain loop's own rounding."""
        self.rounding = rounding

    def note_mismatch(self, refusal: Refusal) -> None:
        """Suspect the feature that the batch now gives up."""
        assert self.suspect is None or self.suspect.feature is not refusal.feature, "the chooser has ignored a refusal"
        self.suspect = refusal

    def note_match(self, error: float) -> None:
        """Settle it, and free the reference's outputs before the real attempt."""
        self.passed = Audit(self.context.number, error)
        self.is_settled = True
        self.reference = None
