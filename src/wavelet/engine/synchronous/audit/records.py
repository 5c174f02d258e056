"""What the audits have found about one kind of batch. It is saved with the engine."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any

from wavelet.engine.synchronous.audit.parts import MeasuredSize
from wavelet.waves.checks.history import FIRST_REGULAR_AUDIT, CheckSchedule
from wavelet.waves.checks.stand_ins import StandIns
from wavelet.waves.program import Program
from wavelet.waves.refusal import Feature, Refusal, Scope
from wavelet.waves.schedules import Audit
from wavelet.waves.stored import NAMES, REFUSAL, Conversion, Key, StoredRecord, arguments_of, list_of

_PROGRAM = Conversion(lambda program: sorted(program.names), Program)


@dataclass
class AuditRecord(StoredRecord):
    """The audits of one kind of batch.

    Args:
        timing: of the regular audits.
        refusals: of the features that were at fault, or that wait for an audit.
        last: the last audit that has passed.
        program: what the forwards have called.
        traits: of the data and the ways that were audited since the program last grew.
        widths: for each field, the most elements per sample in an audited batch.
        first_weights: their fingerprint at the first audit, until they have moved.
        size: of the plain loop under a budget. It only saves time, as does the next, so neither is stored.
        stand_ins: the values at the padding. Not every loss can take outliers.
    """

    timing: CheckSchedule = field(default_factory=CheckSchedule)
    refusals: Annotated[list[Refusal], Key("refusals", list_of(REFUSAL))] = field(default_factory=list)
    last: Annotated[Audit | None, Key("last", arguments_of(Audit))] = None
    program: Annotated[Program, Key("program", _PROGRAM, is_optional=True)] = field(default_factory=Program)
    traits: Annotated[set[str], Key("traits", NAMES, is_optional=True)] = field(default_factory=set)
    widths: Annotated[dict[str, float], Key("widths", is_optional=True)] = field(default_factory=dict)
    first_weights: Annotated[float | None, Key("first_weights", is_optional=True)] = None
    size: MeasuredSize = field(default_factory=MeasuredSize)
    stand_ins: StandIns = StandIns.OUTLIERS

    @property
    def awaits_update(self) -> bool:
        """Whether to look for the first change of the weights. Later, the first regular audit stands in for that."""
        return self.first_weights is not None and self.timing.num_batches < FIRST_REGULAR_AUDIT

    def standing_refusals(self) -> list[Refusal]:
        """Return the refusals that hold for the next batch."""
        return [refusal for refusal in self.refusals if refusal.scope is Scope.FOREVER or not self.timing.is_due]

    def note_first_weights(self, fingerprint: float) -> None:
        """Remember the weights of the first audit."""
        self.first_weights = fingerprint

    def note_weights(self, fingerprint: float) -> None:
        """Make an audit due once the weights have moved, since adapters that start at zero only then take part."""
        if fingerprint != self.first_weights:
            self.first_weights = None
            self.timing.check_next_batch()

    def note_batch(self, traits: set[str], widths: dict[str, float]) -> None:
        """Remember a batch that is being audited."""
        self.traits |= traits
        for name, width in widths.items():
            self.widths[name] = max(width, self.widths.get(name, 0))

    def note_size(self, size: MeasuredSize) -> None:
        """Remember how many samples the budget has had room for."""
        self.size = size

    def note_stand_ins(self, stand_ins: StandIns) -> None:
        """Remember the values at the padding with which an audit has passed."""
        self.stand_ins = stand_ins

    def note_new_program(self) -> None:
        """Have each way and each trait audited again."""
        self.traits.clear()
        self.program.note_audited()

    def note_pass(self, audit: Audit, period: int | None) -> None:
        """Make the next audit due after ``period`` batches, or for None at a growing distance."""
        self.last = audit
        self.refusals = [refusal for refusal in self.refusals if refusal.scope is Scope.FOREVER]
        self.timing.note_decided()
        self.timing.wait_for_next_audit(period)

    def note_left_out(self, features: set[Feature]) -> None:
        """Have features audited when they come back, since the batch gave them up before its audit passed."""
        self.traits -= {feature.value for feature in features}

    def note_inconclusive(self, period: int | None) -> None:
        """Try again soon, but at growing distances."""
        if period is None:
            self.timing.postpone(Scope.UNTIL_RETRY)
        else:
            self.timing.wait(period)

    def note_refusal(self, refusal: Refusal) -> None:
        """Keep a feature off. After a fault the next batch, which has the other features again, is audited too."""
        self.refusals = [*(other for other in self.refusals if other.feature is not refusal.feature), refusal]
        if refusal.scope is Scope.FOREVER:
            self.timing.check_next_batch()

    @classmethod
    def from_state(cls, state: Mapping[str, Any]) -> AuditRecord:
        """Restore what `state_dict` returned, and audit the next batch, since the program may have been edited."""
        record = super().from_state(state)
        record.timing.check_next_batch()
        return record
