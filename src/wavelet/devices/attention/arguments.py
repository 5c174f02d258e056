"""Reading the arguments of ``scaled_dot_product_attention``, and telling whether `RangedAttention` supports them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd import forward_ad

from wavelet._utils._torch.tensors import is_plain_memory

_DTYPES = (torch.float32, torch.bfloat16, torch.float16)


class Arguments(NamedTuple):
    """Those of ``scaled_dot_product_attention``, with its names and defaults."""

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
        """Return them; None for a call that torch must compute, or reject in its own words.

        If the call ``is_packed``, its first three tensors only show the shapes. Ask `are_readable` about their rows.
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
        """That of the output."""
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
    """Whether the kernel can read these tensors, and differentiate by them."""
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
