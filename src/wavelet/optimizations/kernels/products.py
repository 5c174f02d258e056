"""Faster matrix products for linear layers, which take half to three quarters of a step.

One kernel serves float32, with AVX-512 on AMD processors and with AMX on Intel's. The other serves 16 bits on a
processor that has no 16-bit arithmetic; TRL turns on bfloat16 by default.

Each kernel's ``multiply`` returns a layer's result, or None to leave the call to torch. Its ``ledger`` is the record of
the current attempt, which says whether a tight budget bounds its memory, and is told that the kernel has run.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet._utils._torch import processor
from wavelet._utils._torch.interception import apply_own, is_in_transform, without_modes
from wavelet._utils._torch.lookups import AwaitsUpdate
from wavelet._utils._torch.modules import own_parameter
from wavelet._utils._torch.processor import HALVES
from wavelet._utils._torch.tensors import is_plain_memory, without_dispatch_modes
from wavelet.decisions.refusal import Code, Feature, Refusal
from wavelet.devices.products import selection, split
from wavelet.devices.products.function import FastProduct
from wavelet.devices.products.selection import ProductKernel
from wavelet.devices.products.widened import WidenedProduct
from wavelet.optimizations.kernels.interface import Handler, Kernel
from wavelet.optimizations.kernels.reasons import NOT_COMPILED
from wavelet.optimizations.ledger import Ledger

MIN_FEATURES = 192
"""The fewest input and output features of a weight. A smaller product does not pay for the Python code around it."""
MIN_TOKENS = 32
"""With fewer tokens, copying the weight into the kernel's layout takes longer than the kernel saves."""
MIN_TRAINED_WORK = 5e7
"""The multiplications from which a trained layer gains. Its node takes more Python code than a frozen one's."""
MIN_WEIGHTS = 4096
"""A smaller 16-bit layer does not pay for the Python code around it. An adapter of rank 8 on 512 features does."""
_ROUNDED: WeakValueDictionary[int, Tensor] = WeakValueDictionary()
"""The 16-bit copies of weights that a backward has yet to read, by the weight's id. Equal copies share memory, as in
autocast's cache, so that a layer in a loop keeps only one."""
_UNMEASURED = Refusal(Code.OVER_BUDGET, "the budget has no room to spare for the workspace of a trained layer")
_TORCH_ROUNDS = Refusal(Code.NOT_FASTER, "torch's settings let it round float32 products, which makes its own faster")


class LinearCall(NamedTuple):
    """A call of ``F.linear``, which ``transposes`` its weight, of ``torch.addmm``, or of a product of matrices."""

    inputs: Tensor
    weight: Tensor
    bias: Tensor | None
    transposes: bool

    @classmethod
    def of(cls, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> LinearCall | None:
        """Return None for a call with named arguments, or with factors as in the deprecated form of ``addmm``."""
        if kwargs or (func is torch.addmm and len(args) != 3):
            return None
        if func is torch.addmm:
            bias, inputs, weight = args
        else:
            inputs, weight = args[:2]
            bias = args[2] if len(args) > 2 else None
        return cls(inputs, weight, bias, transposes=func is F.linear)

    def has_layer_shapes(self) -> bool:
        """Whether the shapes fit a linear layer. Torch takes any other call, or says what is wrong."""
        has_tokens = self.inputs.dim() == 2 or (self.transposes and self.inputs.dim() > 2)
        if not has_tokens or self.weight.dim() != 2:
            return False
        num_inputs, num_outputs = self.weight.shape[::-1] if self.transposes else self.weight.shape
        return self.inputs.size(-1) == num_inputs and (self.bias is None or self.bias.shape == (num_outputs,))

    def computed_by(self, function: type[torch.autograd.Function], dtype: torch.dtype, *extras: Any) -> Tensor:
        """Apply a function to the bias, the matrix of tokens in ``dtype``, the weight, `transposes` and ``extras``."""
        tokens = self.inputs.flatten(0, -2).to(dtype)
        result = apply_own(function, self.bias, tokens, self.weight, self.transposes, *extras)
        return result if self.inputs.dim() == 2 else result.view(*self.inputs.shape[:-1], result.size(-1))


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
        return selection.uses_tiles() and any(map(_are_large_filters, weights))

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
        if FastProducts.feature not in ledger.parts or not selection.uses_tiles() or not _are_large_filters(weight):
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


def _are_large_filters(weight: Any) -> bool:
    """Whether a value is the weight of a 2-D convolution that is large as a matrix, with a row for each filter."""
    if not isinstance(weight, Tensor) or weight.dim() != 4:
        return False
    return min(len(weight), weight.shape[1:].numel()) >= MIN_FEATURES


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
        dtype = _dtype_of_product(call)
        if dtype is None or call.weight.numel() < MIN_WEIGHTS or not call.has_layer_shapes():
            return None
        ledger.used.add(WidenedProducts.feature)
        return call._replace(weight=_as_torch_saves_it(call, dtype)).computed_by(WidenedProduct, dtype)


def _as_torch_saves_it(call: LinearCall, dtype: torch.dtype) -> Tensor:
    """Return the weight in ``dtype``, such that a later write affects the backward only if it would in torch."""
    weight = call.weight
    with without_modes():
        if weight.dtype == dtype:  # the view that ``F.linear`` takes outlasts an assignment to ``.data``
            return weight.view_as(weight) if call.transposes else weight
        rounded = weight.to(dtype)
        with without_dispatch_modes():  # selective checkpointing must see the same operators when it recomputes
            earlier = _ROUNDED.setdefault(id(weight), rounded)
            if earlier is not rounded and earlier.dtype == dtype and torch.equal(earlier, rounded):
                rounded.data = earlier.data
        return rounded


def _dtype_of_product(call: LinearCall) -> torch.dtype | None:
    """Return the 16-bit dtype in which torch would compute a call on a CPU, if it would."""
    is_cast = torch.is_autocast_enabled("cpu")
    dtype = torch.get_autocast_dtype("cpu") if is_cast else call.weight.dtype
    if dtype not in HALVES:
        return None
    operands = [operand for operand in (call.inputs, call.weight, call.bias) if operand is not None]
    accepted = (torch.float32, *HALVES) if is_cast else (dtype,)
    return dtype if all(is_plain_memory(operand) and operand.dtype in accepted for operand in operands) else None
