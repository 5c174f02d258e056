"""Measuring how much of a difference rounding can explain, by running the plain loop with other rounding errors.

Each product's columns are scaled by factors that differ from one in the last few bits. Usually that hardly shows. But
a ReLU whose input is nearly zero may switch, and a gradient that is what is left of larger terms may change a lot.
Microbatches and packed tokens have the same effects, since their products add in another order.
"""

from __future__ import annotations

from typing import Any

import numpy
import torch
from torch import Tensor

from wavelet._utils._torch.tensors import EagerDispatchMode
from wavelet._utils.blame import delegate
from wavelet.devices.quantized import is_quantized_operator

ROUNDING_MARGIN = 3
"""How many times the plain loop's own difference under other rounding still counts as rounding."""
MAX_ROUNDING = 1e-2
"""If rounding alone moves a result by more, a fault could hide in it, so a comparison shows nothing."""

_PRODUCTS = frozenset({"mm", "addmm", "bmm", "baddbmm", "convolution"})
_UNITS_IN_LAST_PLACE = 4
"""Of the disturbance in 32 and 64 bits. That is about the error of a sum of a thousand terms."""
_UNITS_IN_16_BITS = 0.5
"""Those sums are kept in 32 bits, and rounded once."""


class OtherRounding(EagerDispatchMode):
    """Disturbs all products. A ReLU that is about to switch does so with one ``sign`` or with the other."""

    def __init__(self, sign: int) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._sign = sign

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(hasattr(kind, "to_local") for kind in types):  # a DTensor comes back with its local tensors
            return NotImplemented
        result = delegate(func, *args, **(kwargs or {}))
        is_dense = type(result) is Tensor and result.layout == torch.strided and not result.is_nested
        is_product = func.overloadpacket.__name__ in _PRODUCTS or is_quantized_operator(func, args)
        if is_product and is_dense and result.is_floating_point():
            result.addcmul_(result, self._errors_for(result))
        return result

    def _errors_for(self, result: Tensor) -> Tensor:
        """Return a relative error for each column. They repeat, so that a recomputation matches its forward."""
        columns = result.size(-1)
        units = _UNITS_IN_16_BITS if result.element_size() == 2 else _UNITS_IN_LAST_PLACE
        scale = self._sign * units * torch.finfo(result.dtype).eps
        return torch.from_numpy(scale * numpy.random.default_rng(columns).standard_normal(columns)).to(result)
