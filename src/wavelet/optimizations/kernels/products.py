"""Faster matrix products for linear layers, which take half to three quarters of a step.

One kernel serves float32, with AVX-512 on AMD processors and with AMX on Intel's. The other serves 16 bits on a
processor that has no 16-bit arithmetic; TRL turns on bfloat16 by default.

Each kernel's ``multiply`` returns a layer's result, or None to leave the call to torch. Its ``ledger`` is the record of
the current attempt, which says whether a tight budget bounds its memory, and is told that the kernel has run.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet._utils._torch import processor
from wavelet._utils._torch.interception import is_in_transform
from wavelet._utils._torch.lookups import AwaitsUpdate
from wavelet._utils._torch.modules import own_parameter
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.decisions.refusal import Code, Feature, Refusal
from wavelet.devices.convolutional.calls import are_large_filters
from wavelet.devices.products import selection, split
from wavelet.devices.products.calls import (
    MIN_FEATURES,
    MIN_TOKENS,
    MIN_TRAINED_WORK,
    MIN_WEIGHTS,
    LinearCall,
    as_torch_saves_it,
    dtype_in_16_bits,
)
from wavelet.devices.products.function import FastProduct
from wavelet.devices.products.selection import ProductKernel
from wavelet.devices.products.widened import WidenedProduct
from wavelet.optimizations.kernels.interface import Handler, Kernel
from wavelet.optimizations.kernels.reasons import NOT_COMPILED
from wavelet.optimizations.ledger import Ledger

_UNMEASURED = Refusal(Code.OVER_BUDGET, "the budget has no room to spare for the workspace of a trained layer")
_TORCH_ROUNDS = Refusal(Code.NOT_FASTER, "torch's settings let it round float32 products, which makes its own faster")


class FastProducts(Kernel):
    """Computes the float32 linear layers of one forward, and lends AMX to the convolutions that are products."""

    feature = Feature.FAST_PRODUCTS
    option = "fast_products"
    added_operators = frozenset({"FastProductBackward"})

    @staticmethod
    def suits(modules: Sequence[nn.Module]) -> bool:
        if not selection.has_faster_kernel():
            return False
        weights = [own_parameter(layer, "weight") for layer in modules if not isinstance(layer, nn.Embedding)]
        if any(map(_is_large_matrix, weights)):
            return True
        return selection.uses_tiles() and any(map(are_large_filters, weights))

    def handlers(self) -> dict[Any, Handler]:
        return dict.fromkeys((F.linear, torch.addmm), partial(self.multiply, self._ledger))

    @staticmethod
    def multiply(ledger: Ledger, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Tensor | None:
        call = LinearCall.of(func, args, kwargs)
        if call is None or (kernel := _start_kernel(ledger, call)) is None:
            return None
        return call.computed_by(FastProduct, torch.float32, kernel)

    @staticmethod
    def multiply_gradient(ledger: Ledger, gradient: Tensor, weight: Tensor) -> Tensor | None:
        """Return ``gradient @ weight`` without a graph, for a backward that is computed early; None for torch's."""
        if FastProducts.feature not in ledger.parts or is_in_transform():
            return None
        kernel = _start_kernel(ledger, LinearCall(gradient, weight, None, transposes=False))
        return None if kernel is None else kernel.multiply(gradient, weight, is_backward=True)

    @staticmethod
    def tiles_for_convolution(ledger: Ledger, weight: Tensor) -> split.SplitProduct | None:
        """Return the kernel for AMX and record its use, if a convolution that is a product may use it."""
        if FastProducts.feature not in ledger.parts or not selection.uses_tiles() or not are_large_filters(weight):
            return None
        if ledger.is_bounded and processor.current().rounding_of_float32("matmul") is not None:
            return None  # refused values would go to torch's convolution, whose memory the budget has not measured
        if (kernel := split.split_product()) is None:
            ledger.decline(FastProducts.feature, NOT_COMPILED)
            return None
        ledger.used.add(FastProducts.feature)
        return kernel


def _start_kernel(ledger: Ledger, call: LinearCall) -> ProductKernel | None:
    """Return the kernel for a call and record its use, or None if torch must or should multiply."""
    if not _is_supported(call) or not _has_enough_tokens(ledger, call.inputs):
        return None
    if processor.current().rounding_of_float32("matmul") is not None:
        ledger.decline(FastProducts.feature, _TORCH_ROUNDS)
        return None
    if (kernel := selection.faster_kernel()) is None:
        ledger.decline(FastProducts.feature, NOT_COMPILED)
        return None
    if call.weight.requires_grad and not _suits_training(ledger, call.inputs, call.weight):
        return None
    ledger.used.add(FastProducts.feature)
    return kernel


def _has_enough_tokens(ledger: Ledger, inputs: Tensor) -> bool:
    # AMX takes over a MiB of workspace for each thread, which a budget's measurement on few tokens must show.
    min_tokens = 1 if ledger.is_bounded and selection.uses_tiles() else MIN_TOKENS
    return inputs.shape[:-1].numel() >= min_tokens


def _suits_training(ledger: Ledger, inputs: Tensor, weight: Tensor) -> bool:
    if ledger.is_bounded:  # the few tokens of a measurement would not show the workspace of the weight's gradient
        ledger.decline(FastProducts.feature, _UNMEASURED)
        return False
    return inputs.shape[:-1].numel() * weight.numel() >= MIN_TRAINED_WORK


def _is_supported(call: LinearCall) -> bool:
    if not _is_float32(call.inputs) or not _is_large_matrix(call.weight) or torch.is_autocast_enabled("cpu"):
        return False
    return (call.bias is None or _is_float32(call.bias)) and call.has_layer_shapes()


def _is_large_matrix(weight: Any) -> bool:
    """Only a parameter will do, since the function holds it until the backward, even in a checkpointed block."""
    is_ordinary = is_plain_memory(weight) if type(weight) is nn.Parameter else isinstance(weight, AwaitsUpdate)
    if not is_ordinary or weight.dtype != torch.float32:
        return False
    return bool(weight.dim() == 2 and min(weight.shape) >= MIN_FEATURES)


def _is_float32(tensor: Tensor) -> bool:
    return is_plain_memory(tensor) and tensor.dtype == torch.float32


class WidenedProducts(Kernel):
    """Computes the 16-bit linear layers of one forward with float32 products."""

    feature = Feature.WIDENED_PRODUCTS
    option = "fast_products"
    needs_16_bits = True
    added_operators = frozenset({"WidenedProductBackward"})

    @staticmethod
    def suits(modules: Sequence[nn.Module]) -> bool:
        return processor.current().lacks_bf16_units

    def handlers(self) -> dict[Any, Handler]:
        return dict.fromkeys((F.linear, torch.addmm), partial(self.multiply, self._ledger))

    @staticmethod
    def multiply(ledger: Ledger, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Tensor | None:
        call = LinearCall.of(func, args, kwargs)
        if call is None:
            return None
        dtype = dtype_in_16_bits(call)
        if dtype is None or call.weight.numel() < MIN_WEIGHTS or not call.has_layer_shapes():
            return None
        ledger.used.add(WidenedProducts.feature)
        return call._replace(weight=as_torch_saves_it(call, dtype)).computed_by(WidenedProduct, dtype)
