"""Telling whether a batch differs from those that were audited, in its data or in the way that was chosen for it."""

from __future__ import annotations

import re
from collections.abc import Mapping

import torch

from wavelet._utils._torch.tensors import version_of
from wavelet.devices.batches import parts_of
from wavelet.engine.synchronous.choosing.choice import BatchChoice
from wavelet.engine.synchronous.context import BatchContext
from wavelet.engine.synchronous.model import Model
from wavelet.waves.batch.rows import Rows, fields_of

_WIDER = 2
"""How many times as wide as any audited batch a batch must be to be new. A model may change its behaviour with the
width, as at the end of a sliding window, and this keeps such audits few while the widest batches turn up."""
_SAMPLED_WEIGHTS = 256
_SAMPLED_PARAMETERS = 32
"""So many elements of about so many parameters, counted from the head, show whether the weights have moved."""


def traits_of(context: BatchContext, choice: BatchChoice) -> set[str]:
    """Return what is special about a batch's data, as far as it can matter to the chosen way."""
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
    stride = len(trained) // _SAMPLED_PARAMETERS | 1  # an odd one meets both matrices of LoRA
    parts = (part for parameter in trained[::-stride] for part in parts_of(parameter))
    beginnings = [part.flatten()[:_SAMPLED_WEIGHTS] for part in parts if part.is_cpu]
    return float(torch.cat(beginnings).abs().sum(dtype=torch.float64).nan_to_num()) if beginnings else 0.0
