"""Sums the corrections that some ranks must add to a gradient that has already been all-reduced."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor


def summed_corrections(
    parameters: Sequence[Tensor], own: Sequence[Tensor | None], group: dist.ProcessGroup
) -> list[Tensor | None]:
    """Sum each rank's ``own`` corrections per parameter. The sum is None if no rank has a correction."""
    present = torch.tensor([tensor is not None for tensor in own], dtype=torch.int32, device=parameters[0].device)
    dist.all_reduce(present, group=group)
    sums: list[Tensor | None] = []
    for parameter, correction, count in zip(parameters, own, present.tolist(), strict=True):
        total = parameter.new_zeros(parameter.shape) if count else None
        if total is not None:
            dist.all_reduce(total if correction is None else total.add_(correction), group=group)
        sums.append(total)
    return sums
