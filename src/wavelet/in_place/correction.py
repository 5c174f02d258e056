"""Correcting a gradient that other ranks already have when the backward shows that it is wrong.

The rank that has failed computes the wrong gradient again with the opposite sign, and then the right one. Their sum is
added on all ranks. So the others repeat nothing, and no rank keeps a copy of what it sends.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from wavelet.exchange.corrections import summed_corrections
from wavelet.updates.gradients import Gradients, add_, give_gradients, multiply_, take_gradients


def add_gradients(parameters: Sequence[nn.Parameter], more: Gradients) -> None:
    """Add to each parameter's ``.grad``."""
    total = take_gradients(parameters)
    with torch.no_grad():
        add_(total, more)
    give_gradients(parameters, total)


def correct_under_ddp(wrapper: Any, parameters: Sequence[nn.Parameter], correction: Gradients | None) -> None:
    """After a backward in which DDP has synchronized, add the mean of the ranks' corrections if any has one."""
    group, own = wrapper.process_group, correction or [None] * len(parameters)
    failures = torch.tensor(float(correction is not None), device="cpu")
    dist.all_reduce(failures, group=group)
    wrapped = set(map(id, wrapper.parameters())) if failures else set()
    if places := [place for place, each in enumerate(parameters) if id(each) in wrapped]:
        means = summed_corrections([parameters[place] for place in places], [own[place] for place in places], group)
        multiply_(means, 1 / group.size())
        for place, each in zip(places, means, strict=True):
            own[place] = each
        add_gradients(parameters, own)
