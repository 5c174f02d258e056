"""Shared reasons why a kernel falls back to torch. A kernel records its reason with `Ledger.decline`."""

from __future__ import annotations

from typing import Any

import torch
from torch.nn import functional as F

from wavelet._utils._torch import processor
from wavelet._utils._torch.interception import has_forward_derivatives, has_users_saved_tensor_hooks
from wavelet.decisions.refusal import Code, Feature, Refusal
from wavelet.optimizations.ledger import Ledger

SAVED_TENSOR_HOOKS = Refusal(Code.HOOK, "its operators run under saved-tensor hooks, such as those of save_on_cpu")
FORWARD_DERIVATIVES = Refusal(Code.NOT_FASTER, "the forward computes forward-mode derivatives")
OUT_OF_REACH = Refusal(
    Code.NOT_FASTER, "its operators run inside a custom autograd function, a torch.func transform or inference mode"
)
TENSOR_SUBCLASS = Refusal(Code.NOT_FASTER, "its operators get a tensor subclass")
NOT_FLOAT32 = Refusal(Code.NOT_FASTER, "it computes only in float32, and the images have another dtype")
IMAGES_IN_16_BITS = Refusal(
    Code.IMAGES_IN_16_BITS, "the convolutions compute in 16 bits, where no audit could tell a fault from rounding"
)
NOT_COMPILED = Refusal(Code.NOT_FASTER, "its compiled library is not available, as `wavelet doctor` explains")

_PARTS_BY_OPERATOR: dict[Any, tuple[Feature, ...]] = {
    torch.conv2d: (Feature.CHANNELS_LAST, Feature.FAST_CONVOLUTIONS),
    F.scaled_dot_product_attention: (Feature.FAST_ATTENTION, Feature.PACKED_ATTENTION),
    F.dropout: (Feature.DROPOUT,),
    F.cross_entropy: (Feature.CHUNKS,),
    **dict.fromkeys((F.linear, torch.addmm), (Feature.TOKENS, Feature.FAST_PRODUCTS, Feature.WIDENED_PRODUCTS)),
}


def decline_call(ledger: Ledger, func: Any, reason: Refusal) -> None:
    """Record a reason for each part of the fast path that would have sped up this operator."""
    for part in _PARTS_BY_OPERATOR.get(func, ()):
        ledger.decline(part, reason)


def against_precision(dtype: torch.dtype) -> Refusal | None:
    """Return a refusal unless torch would now convolve images of this dtype in full float32."""
    if dtype not in (torch.float32, *processor.HALVES):
        return NOT_FLOAT32
    is_rounded = torch.is_autocast_enabled("cpu") or processor.current().rounding_of_float32("conv") is not None
    return IMAGES_IN_16_BITS if is_rounded or dtype != torch.float32 else None


def against_image_kernels() -> Refusal | None:
    """Return why no image kernel may run in this thread's autograd state, or None.

    A saved-tensor hook would see Wavelet's channels-last tensors, and might round the tensors that a kernel saves.
    """
    if has_users_saved_tensor_hooks():
        return SAVED_TENSOR_HOOKS
    return FORWARD_DERIVATIVES if has_forward_derivatives() else None
