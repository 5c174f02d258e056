"""The autograd function around both implementations. It saves its inputs, and only for long texts its output."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch.autograd import SelfContainedFunction
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices.attention.dropout import Dropout
from wavelet.devices.attention.native import NativeAttention
from wavelet.devices.attention.portable import PortableAttention
from wavelet.devices.attention.problem import PackedRows, Problem
from wavelet.devices.attention.ranges import Ranges


class Settings(NamedTuple):
    """The parts of a `Problem` that get no gradient, and what solves it."""

    implementation: NativeAttention | PortableAttention
    ranges: Ranges
    scale: float
    dropout: Dropout
    rows: PackedRows | None = None


class RangedAttention(SelfContainedFunction):
    """Takes the tensors of a `Problem`, also in 16 bits, and its `Settings`. It always computes in float32.

    Packed tensors, and then the output too, have the shape (rows, heads, features).
    """

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, settings: Settings) -> Tensor:
        with _without_autocast():
            output, kept = settings.implementation.forward(_problem(query, key, value, mask, settings))
        ctx.save_for_backward(query, key, value, mask, *kept)
        ctx.settings = settings
        return output.to(query.dtype) if settings.rows is None else _as_rows(output).to(query.dtype).detach()

    @staticmethod
    def backward(ctx: Any, output_gradient: Tensor) -> tuple[Tensor | None, ...]:
        query, key, value, mask, *kept = ctx.saved_tensors
        implementation = ctx.settings.implementation
        # Only torch's own operators can be differentiated again, or mapped over a batch of gradients.
        if torch.is_grad_enabled() or not is_plain_memory(output_gradient):
            implementation = PortableAttention()
        _, _, _, of_mask, _ = ctx.needs_input_grad
        is_packed = ctx.settings.rows is not None
        if is_packed:
            output_gradient = _as_sample(output_gradient)
        with _without_autocast():
            problem = _problem(query, key, value, mask, ctx.settings)
            found = implementation.backward(problem, kept, output_gradient.float(), of_mask=of_mask)
        gradients = found.query, _by_group(found.key, problem.key), _by_group(found.value, problem.value)
        # Autograd casts each gradient to its input's dtype, and sums that of the mask where it was broadcast.
        return *(map(_as_rows, gradients) if is_packed else gradients), found.mask, None


def _without_autocast() -> AbstractContextManager[Any]:
    return torch.autocast("cpu", enabled=False) if torch.is_autocast_enabled("cpu") else nullcontext()


def _problem(query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, settings: Settings) -> Problem:
    _, ranges, scale, dropout, rows = settings
    if ranges.is_exact:
        mask = None
    elif mask is not None and mask.is_floating_point():
        mask = mask.float()
    if rows is not None:
        query, key, value = map(_as_sample, (query, key, value))
    return Problem(query.float(), key.float(), value.float(), mask, ranges, scale, dropout, rows)


def _as_sample(rows: Tensor) -> Tensor:
    return rows.transpose(0, 1).unsqueeze(0)


def _as_rows(sample: Tensor) -> Tensor:
    return sample.squeeze(0).transpose(0, 1)


def _by_group(gradient: Tensor, shared: Tensor) -> Tensor:
    """Sum the gradients of the heads that have shared a key or a value."""
    num_samples, num_groups, *sizes = shared.shape
    if gradient.size(1) == num_groups:
        return gradient
    return gradient.view(num_samples, num_groups, -1, *sizes).sum(2)
