"""What is known about overlapping the batches of one kind. It is saved with the engine."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from wavelet.waves.batch.cost import Cost
from wavelet.waves.checks.history import CheckSchedule
from wavelet.waves.refusal import Refusal
from wavelet.waves.stored import REFUSAL, Key, StoredRecord, arguments_of


@dataclass
class OverlapVerdict(StoredRecord):
    """The state of one kind of batch.

    Args:
        audits: when the next pair is audited. A refusal lasts until then.
        refusal: why the batches run one after another, if they do.
        cost: of a forward, if no check had measured it.
    """

    audits: CheckSchedule = field(default_factory=CheckSchedule)
    refusal: Annotated[Refusal | None, Key("refusal", REFUSAL)] = None
    cost: Annotated[Cost | None, Key("cost", arguments_of(Cost))] = None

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
