"""The products of linear layers, which take half to three quarters of a step.

One kernel serves float32, with AVX-512 on AMD processors and with AMX on Intel's. The other serves 16 bits on a
processor that has no 16-bit arithmetic.
"""

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet._utils._torch import processor
from wavelet._utils._torch.interception import saved_tensor_hooks
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices.products import calls, selection
from wavelet.devices.products.calls import LinearCall
from wavelet.devices.products.function import FastProduct
from wavelet.devices.products.row_counts import FINE, are_rounded, dtype_of_product, extended
from wavelet.devices.products.widened import WidenedProduct
from wavelet.tape.auditing import audit
from wavelet.tape.forward import ForwardPass

_MIN_TERMS = 8192
"""A shorter sum over a layer's outputs is accurate enough, however it is added."""
_MIN_ROWS = 32
"""With fewer than four rows for each thread, MKL adds the terms of a product one after the other, and loses the small
ones. Over 49,152 classes its relative error is then 8e-5 in place of 4e-7. These rows are enough for eight threads."""


def multiply(forward: ForwardPass, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Tensor | None:
    """Return the result of ``F.linear`` or ``torch.addmm`` on ordinary tensors, or None to leave it to torch."""
    call = LinearCall.of(func, args, kwargs) if len(args) > 1 else None
    if call is None or not all(isinstance(tensor, Tensor) for tensor in call[:2]) or call.inputs.is_nested:
        return None
    if not call.has_layer_shapes():
        return None
    work = call.inputs.shape[:-1].numel() * call.weight.numel()
    forward.savings.plain_multiplications += work
    forward.savings.multiplications += work
    result = by_kernel(forward, call)
    if result is not None and forward.is_audited:
        with torch.no_grad():
            audit.compare(func, result, func(*args), "fast_products=False")
    return result


def multiply_rows(
    forward: ForwardPass, rows: Tensor, weight: Tensor, bias: Tensor | None, *, transposes: bool
) -> Tensor:
    """Return a linear layer's result for packed rows."""
    count = len(rows)
    num_rows = num_rows_for(rows, weight.size(0 if transposes else 1))
    if num_rows > count:
        rows = extended(rows.to(dtype_of_product(rows)), num_rows)  # as autocast would cast it, but with a smaller copy
    call = LinearCall(rows, weight, bias, transposes)
    result = by_kernel(forward, call) if count and call.has_layer_shapes() else None
    if result is None:
        result = F.linear(rows, weight if transposes else weight.t(), bias)
    return result[:count] if num_rows > count else result


def num_rows_for(rows: Tensor, num_outputs: int) -> int:
    """Return how many rows a product should get, for its accuracy, and so that oneDNN compiles few shapes."""
    count = len(rows)
    if count and rows.is_cpu and num_outputs >= _MIN_TERMS:
        count = max(count, _MIN_ROWS)
    return FINE.rounded(count) if count and are_rounded(rows) else count


def by_kernel(forward: ForwardPass, call: LinearCall) -> Tensor | None:
    """Return the result of a call with a layer's shapes, if a kernel is faster than torch."""
    if not forward.switches.fast_products or not call.inputs.numel():
        return None
    if _suits_float32_kernel(call) and (kernel := selection.faster_kernel()) is not None:
        forward.savings.kernels["fast products"] += 1
        return call.computed_by(FastProduct, torch.float32, kernel)
    dtype = calls.dtype_in_16_bits(call) if call.weight.numel() >= calls.MIN_WEIGHTS else None
    if dtype is not None and processor.current().lacks_units_for(dtype):
        forward.savings.kernels["widened products"] += 1
        return call._replace(weight=calls.as_torch_saves_it(call, dtype)).computed_by(WidenedProduct, dtype)
    return None


def _suits_float32_kernel(call: LinearCall) -> bool:
    inputs, weight = call[:2]
    num_tokens = inputs.shape[:-1].numel()
    if min(weight.shape) < calls.MIN_FEATURES or num_tokens < calls.MIN_TOKENS or torch.is_autocast_enabled("cpu"):
        return False
    if weight.requires_grad and num_tokens * weight.numel() < calls.MIN_TRAINED_WORK:
        return False
    if not all(tensor is None or (is_plain_memory(tensor) and tensor.dtype == torch.float32) for tensor in call[:3]):
        return False
    # The node holds its weight until the backward, which a checkpointed block must not do with a computed one.
    is_held_anyway = type(weight) is nn.Parameter or saved_tensor_hooks() is None
    return is_held_anyway and selection.has_faster_kernel() and processor.current().rounding_of_float32() is None
