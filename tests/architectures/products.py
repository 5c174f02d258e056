"""Counts the multiplications with weights that reach torch's kernels, without asking Wavelet."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

FIRST_FACTOR = {"mm": 0, "bmm": 0, "addmm": 1, "addmm_": 1, "baddbmm": 1}
"""Its place among the arguments of each product."""
IS_TRANSPOSED = 6
"""The place of that flag among the arguments of a convolution."""
COPIES = {"clone", "_to_copy", "index"}
"""What these make of a weight is still a weight: broadcast, cast, or chosen for each token."""


class ProductCounter(TorchDispatchMode):
    """Counts matrix products, the grouped products of experts, and convolutions over a sequence.

    A batched product counts only if a factor is a weight, which leaves out attention's own two.
    """

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self._weights: dict[int, Tensor] = {address(weight): weight for weight in model.parameters()}
        self.multiplications = 0

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = operator(*args, **kwargs)
        name = operator.overloadpacket.__name__
        if name in FIRST_FACTOR:
            left, right = args[FIRST_FACTOR[name] :][:2]
            if left.dim() == 2 or self._is_weight(left) or self._is_weight(right):
                self.multiplications += left.numel() * right.size(-1)
        elif "grouped_mm" in name:
            left, right = args[:2]
            group_ends = args[2] if len(args) > 2 else kwargs.get("offs")
            num_rows = left.shape[:-1].numel() if group_ends is None else int(group_ends[-1])
            self.multiplications += num_rows * right.shape[-2:].numel()
        elif name == "convolution" and result.dim() == 3 and not args[IS_TRANSPOSED]:
            self.multiplications += result.numel() * args[1].shape[1:].numel()
        elif name in COPIES and self._is_weight(args[0]):
            self._weights[address(result)] = result  # holding it keeps its address unique
        return result

    def _is_weight(self, tensor: Tensor) -> bool:
        is_ordinary = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
        return is_ordinary and address(tensor) in self._weights


def address(tensor: Tensor) -> int:
    with torch._C.DisableTorchFunction():  # the engine would take this for a call of the loss function's
        return tensor.untyped_storage().data_ptr()
