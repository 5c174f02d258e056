"""The autograd function for Wavelet's attention, and which ``scaled_dot_product_attention`` calls it supports.

The function saves its inputs for the backward. It saves its output only for long texts.
"""

from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd import forward_ad

from wavelet._utils._torch.autograd import SelfContainedFunction
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices.attention.native import NativeAttention
from wavelet.devices.attention.portable import PortableAttention
from wavelet.devices.attention.problem import Dropout, PackedRows, Problem, Ranges

_DTYPES = (torch.float32, torch.bfloat16, torch.float16)


class Settings(NamedTuple):
    """The arguments of an attention call that get no gradient.

    Args:
        implementation: The C++ kernel, or the same algorithm in plain torch.
        ranges: The contiguous range of keys that each query reads. If the ranges are exact, no mask is needed.
        scale: The factor on the scores before the softmax.
        dropout: The rate and the seed of the dropout on the attention weights.
        rows: The row of each token if the tensors are *packed*, which means that they hold only the computed tokens of
            all samples. None for padded tensors.
    """

    implementation: NativeAttention | PortableAttention
    ranges: Ranges
    scale: float
    dropout: Dropout
    rows: PackedRows | None = None


class RangedAttention(SelfContainedFunction):
    """Attention over a range of keys for each query. It accepts 16-bit tensors, but always computes in float32.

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
        _, _, _, needs_mask, _ = ctx.needs_input_grad
        is_packed = ctx.settings.rows is not None
        if is_packed:
            output_gradient = _as_sample(output_gradient)
        with _without_autocast():
            problem = _problem(query, key, value, mask, ctx.settings)
            found = implementation.backward(problem, kept, output_gradient.float(), needs_mask=needs_mask)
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


class Arguments(NamedTuple):
    """The arguments of ``scaled_dot_product_attention``, with the same names and defaults."""

    query: Tensor
    key: Tensor
    value: Tensor
    attn_mask: Tensor | None = None
    dropout_p: float = 0.0
    is_causal: bool = False
    scale: float | None = None
    enable_gqa: bool = False

    @classmethod
    def if_supported(
        cls, args: tuple[Any, ...], kwargs: dict[str, Any], *, is_packed: bool = False
    ) -> Arguments | None:
        """Return the parsed arguments, or None for a call that torch must compute or reject with its own error.

        With ``is_packed``, the query, key and value only provide shapes. The caller must then check the tensors that
        hold their packed rows with `are_readable`.
        """
        if not kwargs.keys() <= {*cls._fields}:  # a later torch may have further options
            return None
        arguments = cls(*args, **kwargs)
        if not are_readable(arguments.tensors[3:] if is_packed else arguments.tensors):
            return None
        is_supported = arguments._has_usual_shapes() and arguments._has_usual_mask() and arguments._has_usual_options()
        return arguments if is_supported else None

    @property
    def tensors(self) -> list[Tensor]:
        """The query, the key, the value and any mask."""
        return [tensor for tensor in (self.query, self.key, self.value, self.attn_mask) if tensor is not None]

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of the output."""
        return _dtype_after_autocast(self.query)

    def _has_usual_shapes(self) -> bool:
        query, key, value = self.query.shape, self.key.shape, self.value.shape
        if not len(query) == len(key) == len(value) == 4:
            return False
        has_keys_for_each_sample = key[0] == query[0] and key[3] == query[3]
        has_value_for_each_key = value[:3] == key[:3]
        heads_fit = query[1] % key[1] == 0 if self.enable_gqa else query[1] == key[1]
        return has_keys_for_each_sample and has_value_for_each_key and heads_fit

    def _has_usual_mask(self) -> bool:
        mask = self.attn_mask
        if mask is None:
            return True
        if self.is_causal or not 2 <= mask.dim() <= 4 or mask.size(-1) != self.key.size(2):
            return False
        sizes = zip(reversed(mask.shape[:-1]), reversed(self.query.shape[:3]), strict=False)
        can_be_broadcast = all(size in (1, wanted) for size, wanted in sizes)
        return can_be_broadcast and _dtype_after_autocast(mask) in (torch.bool, torch.float32, self.dtype)

    def _has_usual_options(self) -> bool:
        has_one_dtype = self.dtype == _dtype_after_autocast(self.key) == _dtype_after_autocast(self.value)
        has_usual_rate = isinstance(self.dropout_p, (int, float)) and 0 <= self.dropout_p < 1
        has_usual_scale = self.scale is None or isinstance(self.scale, (int, float))
        return has_one_dtype and self.dtype in _DTYPES and has_usual_rate and has_usual_scale


def are_readable(tensors: Iterable[Tensor]) -> bool:
    """Whether the kernel can read these tensors and compute their derivatives."""
    return all(map(_is_supported_tensor, tensors))


def after_autocast(tensor: Tensor) -> Tensor:
    """Return an argument as autocast hands it to torch's attention."""
    return tensor.to(_dtype_after_autocast(tensor)) if torch.is_autocast_enabled("cpu") else tensor


def _dtype_after_autocast(tensor: Tensor) -> torch.dtype:
    is_cast = tensor.dtype in _DTYPES and torch.is_autocast_enabled("cpu")
    return torch.get_autocast_dtype("cpu") if is_cast else tensor.dtype


def _is_supported_tensor(tensor: Tensor) -> bool:
    if not is_plain_memory(tensor) or not tensor.numel():
        return False
    return forward_ad.unpack_dual(tensor).tangent is None  # there is no formula for forward-mode derivatives
