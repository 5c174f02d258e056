"""The audit history of one kind of batch, and the tests of whether a batch differs enough to need a new audit.

The record is saved with the engine.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any

import torch

from wavelet._utils._torch.tensors import version_of
from wavelet.batch.rows import Rows, fields_of
from wavelet.decisions.refusal import Feature, Refusal, Scope
from wavelet.decisions.stored import NAMES, REFUSAL, Conversion, Key, StoredRecord, arguments_of, list_of
from wavelet.devices.batches import parts_of
from wavelet.engine.runner.audit.parts import MeasuredSize
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.model import Model
from wavelet.model.program import Program
from wavelet.safety.checks.history import FIRST_REGULAR_AUDIT, CheckSchedule
from wavelet.safety.checks.stand_ins import StandIns
from wavelet.waves.schedules import Audit

_PROGRAM = Conversion(lambda program: sorted(program.names), Program)
_WIDER = 2
"""How many times as wide as any audited batch a batch must be to be new. A model may change its behaviour with the
width, as at the end of a sliding window, and this keeps such audits few while the widest batches turn up."""
_SAMPLED_WEIGHTS = 256
_SAMPLED_PARAMETERS = 32
"""The fingerprint of the weights takes this many elements from about this many parameters, counted from the head."""


@dataclass
class AuditRecord(StoredRecord):
    """The audits of one kind of batch.

    Args:
        timing: The schedule of the regular audits.
        refusals: The refusals of the features that were at fault, or that wait for an audit.
        last: The last audit that has passed.
        program: The operators and modules that the forwards have called.
        traits: The properties of the data (see `traits_of`) and the features audited since the program last grew.
        widths: For each field, the most elements per sample in an audited batch.
        first_weights: The fingerprint of the weights at the first audit; None once they have changed.
        size: How many samples the plain loop can take under a budget. This only saves time, so it is not stored.
        stand_ins: The values to put at skipped tokens, since not every loss can take outliers. Not stored either.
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
        """Have each feature and each trait of the data audited again."""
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
        """Schedule another audit after ``period`` batches, or for None soon but at growing intervals."""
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


def traits_of(context: BatchContext, choice: BatchChoice) -> set[str]:
    """Return what is special about a batch's data, as far as it can matter to the chosen features."""
    traits = {"a whole batch"} if choice.split.is_whole else set()
    if any(len(microbatch.rows) == 1 for microbatch in choice.split.microbatches):
        traits.add("a microbatch of one sample")
    if isinstance(context.rows, Rows) and context.rows.size == 1:
        traits.add("a batch of one sample")
    if choice.omits_padding:
        fields = fields_of(context.batch)
        for side in context.sides:
            if side.padding(fields).any():
                traits.update(f"{name} padded on the {'left' if side.left else 'right'}" for name in side.fills)
        # An empty text is taken for padding only beside a mask, or where earlier batches have shown the padding.
        if any(side.has_empty_row(fields) for side in (*context.sides, *choice.split.sides) if side.width(fields)):
            traits.add("a text without tokens")
    return traits


def widths_of(context: BatchContext) -> dict[str, float]:
    """Return the elements per sample of each field of a batch."""
    size = max(1, context.rows.size) if isinstance(context.rows, Rows) else 1
    widths: dict[str, float] = {}
    for name, tensor in fields_of(context.batch).items():
        is_listed_sample = tensor.dim() > 0 and len(tensor) != size
        field = re.sub(r"\d+", "", name) if is_listed_sample else name  # ``images.0`` and ``images.1`` are one field
        widths[field] = max(widths.get(field, 0), tensor.numel() / size)
    return widths


def is_wider(widths: Mapping[str, float], audited: Mapping[str, float], choice: BatchChoice) -> bool:
    """Whether a batch is clearly wider than the audited ones, or wider at all while no microbatch keeps its width."""
    growth = max((width / max(1, audited.get(field, width)) for field, width in widths.items()), default=1)
    if growth > _WIDER:
        return True
    cuts_by_side = zip(*(microbatch.cuts for microbatch in choice.split.microbatches), strict=True)
    # Then only the plain loop would see this width.
    return growth > 1 and any(all(map(any, cuts)) for cuts in cuts_by_side)


@torch.no_grad()
def fingerprint_of_weights(model: Model) -> float:
    """Return a number that changes with the first update whose learning rate is not zero; on a GPU, with any."""
    if model.device.type != "cpu":  # reading the weights would make the host wait
        return float(sum(map(version_of, model.parameters)))
    trained = [parameter for parameter in model.parameters if parameter.requires_grad]
    stride = len(trained) // _SAMPLED_PARAMETERS | 1  # an odd stride samples both matrices of LoRA
    parts = (part for parameter in trained[::-stride] for part in parts_of(parameter))
    beginnings = [part.flatten()[:_SAMPLED_WEIGHTS] for part in parts if part.is_cpu]
    return float(torch.cat(beginnings).abs().sum(dtype=torch.float64).nan_to_num()) if beginnings else 0.0
