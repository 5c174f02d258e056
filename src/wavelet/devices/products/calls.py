"""The arguments of a linear layer, and the sizes from which the kernels for products gain."""

from collections.abc import Sequence
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet._utils._torch.interception import apply_own, without_modes
from wavelet._utils._torch.processor import HALVES
from wavelet._utils._torch.tensors import is_plain_memory, without_dispatch_modes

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


def as_torch_saves_it(call: LinearCall, dtype: torch.dtype) -> Tensor:
    """Return the weight in ``dtype``, such that a later write affects the backward only if it would in torch."""
    weight = call.weight
    with without_modes():
        if weight.dtype == dtype:  # the view that ``F.linear`` takes outlasts an assignment to ``.data``
            return weight.view_as(weight) if call.transposes else weight
        return rounded_copy(weight, dtype)


def rounded_copy(weight: Tensor, dtype: torch.dtype) -> Tensor:
    """Return a weight as autocast casts it to another dtype."""
    rounded = weight.to(dtype)
    with without_dispatch_modes():  # selective checkpointing must see the same operators when it recomputes
        earlier = _ROUNDED.setdefault(id(weight), rounded)
        if earlier is not rounded and earlier.dtype == dtype and torch.equal(earlier, rounded):
            rounded.data = earlier.data
    return rounded


def dtype_in_16_bits(call: LinearCall) -> torch.dtype | None:
    """Return the 16-bit dtype in which torch would compute a call on a CPU, if it would."""
    is_cast = torch.is_autocast_enabled("cpu")
    dtype = torch.get_autocast_dtype("cpu") if is_cast else call.weight.dtype
    if dtype not in HALVES:
        return None
    operands = [operand for operand in (call.inputs, call.weight, call.bias) if operand is not None]
    accepted = (torch.float32, *HALVES) if is_cast else (dtype,)
    return dtype if all(is_plain_memory(operand) and operand.dtype in accepted for operand in operands) else None
