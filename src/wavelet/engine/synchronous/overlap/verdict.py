"""What is known about overlapping the batches of one kind. It is saved with the engine."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from wavelet.waves.batch.cost import Cost
from wavelet.waves.checks.history import CheckSchedule
from wavelet.waves.microbatches.verdict import cost_to_state
from wavelet.waves.refusal import Refusal, refusal_from_state, refusal_to_state


@dataclass
class OverlapVerdict:
    """The state of one kind of batch.

    Args:
        audits: when the next pair is audited. A refusal lasts until then.
        refusal: why the batches run one after another, if they do.
        cost: of a forward, if no check had measured it.
    """

    audits: CheckSchedule = field(default_factory=CheckSchedule)
    refusal: Refusal | None = None
    cost: Cost | None = None

    def standing_refusal(self) -> Refusal | None:
        """Return the refusal, unless it is time for another try."""
        return None if self.audits.is_due else self.refusal

    def note_cost(self, cost: Cost) -> None:
        """Keep a measured cost."""
        self.cost = cost

    def accept(self, batch_number: int, period: int | None) -> None:
        """Allow overlapping, until the next audit is due."""
        self.refusal = None
        self.audits.note_pass(batch_number)
        self.audits.wait_for_next_audit(period)

    def refuse(self, refusal: Refusal) -> None:
        """Run the batches one after another for as long as the refusal's scope says."""
        self.refusal = refusal
        self.audits.withdraw()
        self.audits.postpone(refusal.scope)

    def state_dict(self) -> dict[str, Any]:
        """Return plain values."""
        return {
            **self.audits.state_dict(),
            "refusal": refusal_to_state(self.refusal),
            "cost": self.cost and cost_to_state(self.cost),
        }

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> OverlapVerdict:
        """Restore what `state_dict` returned."""
        return cls(
            CheckSchedule.from_state(state),
            state["refusal"] and refusal_from_state(state["refusal"]),
            state["cost"] and Cost(*state["cost"]),
        )
