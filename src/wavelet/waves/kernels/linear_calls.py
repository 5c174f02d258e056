"""The operands of a linear layer, whichever of torch's functions it calls."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet._utils._torch.interception import not_intercepting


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
        """Whether it maps tokens by one matrix and one vector. Torch takes any other call, or says what is wrong."""
        has_tokens = self.inputs.dim() == 2 or (self.transposes and self.inputs.dim() > 2)
        if not has_tokens or self.weight.dim() != 2:
            return False
        num_inputs, num_outputs = self.weight.shape[::-1] if self.transposes else self.weight.shape
        return self.inputs.size(-1) == num_inputs and (self.bias is None or self.bias.shape == (num_outputs,))

    def computed_by(self, function: type[torch.autograd.Function], dtype: torch.dtype) -> Tensor:
        """Return the result of a function that takes the bias, a matrix of tokens in ``dtype``, and the weight."""
        with not_intercepting():  # it is no function of the user's
            tokens = self.inputs.flatten(0, -2).to(dtype)
            result: Tensor = function.apply(self.bias, tokens, self.weight, self.transposes)
            return result if self.inputs.dim() == 2 else result.view(*self.inputs.shape[:-1], result.size(-1))
