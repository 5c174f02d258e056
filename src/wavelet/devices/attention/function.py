"""The autograd function around both implementations. It saves its inputs and nothing else."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch.autograd import SelfContainedFunction
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices.attention.dropout import Dropout
from wavelet.devices.attention.native import NativeAttention
from wavelet.devices.attention.portable import PortableAttention
from wavelet.devices.attention.problem import Problem
from wavelet.devices.attention.ranges import Ranges


class Settings(NamedTuple):
    """The parts of a `Problem` that are no tensors, and what solves it."""

    implementation: NativeAttention | PortableAttention
    ranges: Ranges
    scale: float
    dropout: Dropout


class RangedAttention(SelfContainedFunction):
    """Takes the tensors of a `Problem`, also in 16 bits, and its `Settings`. It always computes in float32."""

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, settings: Settings) -> Tensor:
        ctx.save_for_backward(query, key, value, mask)
        ctx.settings = settings
        with torch.autocast("cpu", enabled=False):
            return settings.implementation.forward(_problem(query, key, value, mask, settings)).to(query.dtype)

    @staticmethod
    def backward(ctx: Any, output_gradient: Tensor) -> tuple[Tensor | None, ...]:
        query, key, value, mask = ctx.saved_tensors
        implementation = ctx.settings.implementation
        # Only torch's own operators can be differentiated again, or mapped over a batch of gradients.
        if torch.is_grad_enabled() or not is_plain_memory(output_gradient):
            implementation = PortableAttention()
        _, _, _, of_mask, _ = ctx.needs_input_grad
        with torch.autocast("cpu", enabled=False):
            problem = _problem(query, key, value, mask, ctx.settings)
            gradients = implementation.backward(problem, output_gradient.float(), of_mask=of_mask)
        # Autograd casts each gradient to its input's dtype, and sums that of the mask where it was broadcast.
        return gradients.query, _by_group(gradients.key, key), _by_group(gradients.value, value), gradients.mask, None


def _problem(query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, settings: Settings) -> Problem:
    if settings.ranges.is_exact:
        mask = None
    elif mask is not None and mask.is_floating_point():
        mask = mask.float()
    return Problem(query.float(), key.float(), value.float(), mask, settings.ranges, settings.scale, settings.dropout)


def _by_group(gradient: Tensor, shared: Tensor) -> Tensor:
    """Sum the gradients of the heads that have shared a key or a value."""
    num_samples, num_groups, *sizes = shared.shape
    if gradient.size(1) == num_groups:
        return gradient
    return gradient.view(num_samples, num_groups, -1, *sizes).sum(2)
