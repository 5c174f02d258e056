"""Measures how much of a difference rounding can explain, by running the plain loop with other rounding errors.

Each product's columns are scaled by factors that differ from one in the last few bits. Usually that hardly shows. But
a ReLU whose input is nearly zero may switch, and a gradient that is what is left of larger terms may change a lot.
Microbatches and packed tokens have the same effects, since their products add in another order.

Every check and audit asks `MeasuredRounding` before it takes a difference above its tolerance for a fault. For example,
the gradient of a pretrained encoder differs by 6e-5 in microbatches, and by 2e-4 with disturbed products, so it passes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

import numpy
import torch
from torch import Tensor

from wavelet._utils._torch import processor
from wavelet._utils._torch.processor import Family
from wavelet._utils._torch.tensors import EagerDispatchMode
from wavelet._utils.blame import delegate
from wavelet.decisions.refusal import Code, Mismatch, Scope
from wavelet.devices.quantized import is_quantized_operator
from wavelet.model.outputs import leaves_of

Measurements = dict[int, Mapping[str, float]]
"""For each sign of the disturbance, the relative change of each named result."""

_MARGIN = 3
"""How many times the plain loop's own difference under other rounding still counts as rounding."""
_MAX_ROUNDING = 1e-2
"""If rounding alone moves a result by more, a fault could hide in it, so a comparison shows nothing."""
_MAX_ROUNDING_IN_16_BITS = 0.2
"""Replaces `_MAX_ROUNDING` where the ordinary tolerance is already larger."""
_PRODUCTS = frozenset({"mm", "addmm", "bmm", "baddbmm", "convolution"})
_UNITS_IN_LAST_PLACE = 4
"""The size of the disturbance in 32 and 64 bits. That is about the error of a sum of a thousand terms."""
_UNITS_IN_16_BITS = 0.5
"""The size of the disturbance in 16 bits, where sums are kept in 32 bits, and rounded once."""
_FAMILIES: dict[str, Family] = {
    **dict.fromkeys(("mm", "addmm", "bmm", "baddbmm", "addbmm", "mv", "addmv", "dot", "vdot"), "matmul"),
    **dict.fromkeys(("_grouped_mm", "_trilinear", "_euclidean_dist", "affine_grid_generator"), "matmul"),
    **dict.fromkeys(("_scaled_dot_product_flash_attention_for_cpu", "_native_multi_head_attention"), "matmul"),
    "convolution": "conv",
    "mkldnn_rnn_layer": "rnn",
}
"""The operators that follow a precision setting of torch's on a CPU, each with its setting."""


def hidden_rounding(name: str, result: Tensor) -> torch.dtype | None:
    """Return the 16-bit dtype in which torch's settings let an operator compute, although its result is float32."""
    family = _FAMILIES.get(name)
    if family is None or result.dtype != torch.float32 or not result.is_cpu:
        return None
    return processor.current().rounding_of_float32(family)


class OtherRounding(EagerDispatchMode):
    """Perturbs the last bits of every product. A ReLU input near zero flips with one ``sign`` or the other."""

    def __init__(self, sign: int) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._sign = sign

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(hasattr(kind, "to_local") for kind in types):  # a DTensor comes back with its local tensors
            return NotImplemented
        result = delegate(func, *args, **(kwargs or {}))
        is_dense = type(result) is Tensor and result.layout == torch.strided and not result.is_nested
        name = func.overloadpacket.__name__
        is_product = name in _PRODUCTS or is_quantized_operator(func, args)
        if is_product and is_dense and result.is_floating_point():
            result.addcmul_(result, self._errors_for(result, hidden_rounding(name, result) or result.dtype))
        return result

    def _errors_for(self, result: Tensor, precision: torch.dtype) -> Tensor:
        """Return a relative error for each column. They repeat, so that a recomputation matches its forward."""
        columns = result.size(-1)
        units = _UNITS_IN_16_BITS if precision.itemsize == 2 else _UNITS_IN_LAST_PLACE
        scale = self._sign * units * torch.finfo(precision).eps
        return torch.from_numpy(scale * numpy.random.default_rng(columns).standard_normal(columns)).to(result)


class TooMuchRounding(Exception):
    """Rounding explains a difference, but is so large that a fault could hide in it."""


class NotRepeatable(Exception):
    """The reference changes even without other rounding, so the measurement means nothing."""


class MeasuredRounding:
    """How far rounding moves the results of one reference run. It repeats that run only when needed, at most thrice.

    Args:
        repeat: Runs the reference again in the given mode, if any, and returns each result's relative difference.
        measured: The earlier results of ``repeat``. New results are added to this dict.
    """

    def __init__(
        self, repeat: Callable[[OtherRounding | None], Mapping[str, float]], measured: Measurements | None = None
    ) -> None:
        self._repeat = repeat
        self._measured = {} if measured is None else measured

    def difference(self, result: str, *, sign: int) -> float:
        """Return how far a result moves under `OtherRounding` with this sign, or for 0 under none."""
        if sign not in self._measured:
            self._measured[sign] = self._repeat(OtherRounding(sign) if sign else None)
        return self._measured[sign].get(result, 0.0)

    def is_repeatable(self, result: str, tolerance: float) -> bool:
        """Whether a result stays within the tolerance if the reference simply runs again."""
        return self.difference(result, sign=0) <= tolerance

    def tolerance_for(self, result: str, tolerance: float, matches: Callable[[float], bool]) -> float:
        """Return the tolerance by which to judge a result: the usual one, unless rounding explains why that fails.

        Args:
            result: The name of the result, as ``repeat`` returns it.
            tolerance: The usual relative tolerance.
            matches: Tells whether the candidate's result is within a given tolerance of the reference's.

        Raises:
            TooMuchRounding, NotRepeatable: The candidate can neither pass nor fail.
        """
        if matches(tolerance):
            return tolerance
        for sign in (1, -1):
            measured = _MARGIN * self.difference(result, sign=sign)
            if measured > tolerance and matches(measured):
                break
        else:
            return tolerance

        if not self.is_repeatable(result, tolerance):
            raise NotRepeatable
        limit = _MAX_ROUNDING if tolerance < _MAX_ROUNDING else _MAX_ROUNDING_IN_16_BITS
        if not matches(limit):
            raise TooMuchRounding
        return min(measured, limit)

    def tolerance_in_check(self, result: str, tolerance: float, matches: Callable[[float], bool]) -> float:
        """Like `tolerance_for`, but a check fails when in doubt, and spends no runs on a difference that cannot pass.

        Raises:
            Mismatch: Rounding is so large that a fault could hide in it.
        """
        if not matches(_MAX_ROUNDING_IN_16_BITS):
            return tolerance
        try:
            return self.tolerance_for(result, tolerance, matches)
        except NotRepeatable:
            return tolerance
        except TooMuchRounding:
            text = f"rounding alone changes the {result} too much for a check"
            raise Mismatch(Code.DIFFERENT_RESULT, text, scope=Scope.UNTIL_RETRY) from None


def within(error: float) -> Callable[[float], bool]:
    """Return the argument ``matches`` for a result whose error is known."""
    return lambda tolerance: error <= tolerance


def largest_difference(repeated: Any, reference: Any) -> float:
    """Return the largest relative difference between the real numbers in two runs' values of an output.

    ``reference`` is the output of the first run, to which the differences are relative, and ``repeated`` is the same
    output of a later run.
    """
    differences = [0.0]
    for ours, theirs in zip(leaves_of(repeated, 0), leaves_of(reference, 0), strict=False):
        if isinstance(ours, float) and isinstance(theirs, float):
            differences.append(abs(ours - theirs) / abs(theirs) if theirs else 0.0)
        elif _are_floats(ours) and _are_floats(theirs) and ours.shape == theirs.shape:
            differences.append(float(torch.dist(ours, theirs) / theirs.norm()))
    return max(filter(math.isfinite, differences))


def _are_floats(value: Any) -> bool:
    is_dense = isinstance(value, Tensor) and value.layout == torch.strided and not value.is_nested
    return is_dense and value.is_floating_point()
