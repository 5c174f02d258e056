"""Detects a forward that branches on a random number in Python, as LayerDrop does, or mixes one into its data.

The plain loop decides once for the batch, and microbatches would each decide for themselves. No comparison of values
shows that reliably, since all its forwards may happen to take the usual branch. The same holds for random numbers that
meet the data, such as a mask whose rate is low or still zero.

For example, ``if torch.rand([]) < 0.1`` draws, compares and reads. With ``< 0.0``, as in the many models whose
LayerDrop is off, the answer is always the same, and so does not count.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, UntypedStorage

_UNIFORM = frozenset({"rand", "rand_like"})
_DRAWS = _UNIFORM | {
    *("randn", "randn_like", "randint", "randint_like", "random_", "uniform_", "normal", "normal_", "multinomial"),
    *("bernoulli", "bernoulli_", "exponential_", "geometric_", "poisson", "_sample_dirichlet", "_standard_gamma"),
    *("log_normal_", "cauchy_", "binomial"),
}
_COMPARISONS = frozenset({"lt", "le", "gt", "ge"})
_READS = frozenset({"_local_scalar_dense", "is_nonzero"})


class RandomBranches:
    """Follows the tensors of one forward that depend on random numbers alone.

    Attributes:
        is_found: Whether Python has read the value of such a tensor.
        meets_data: Whether such a tensor, other than a dropout mask, was combined with a tensor that is not random.
    """

    def __init__(self) -> None:
        # For the storage of each random tensor, whether it holds numbers from 0 to 1 just as they were drawn.
        self._is_uniform: weakref.WeakKeyDictionary[UntypedStorage, bool] = weakref.WeakKeyDictionary()
        self._dropout_masks: weakref.WeakSet[UntypedStorage] = weakref.WeakSet()
        self.is_found = False
        self.meets_data = False

    def add_dropout_mask(self, mask: Tensor) -> None:
        """Note a mask that the sandbox fills in place of drawing it."""
        self._mark(mask, is_uniform=False)
        if _is_dense(mask):
            self._dropout_masks.add(mask.untyped_storage())

    def add(self, name: str, args: Sequence[Any], result: Any) -> None:
        """Note an ATen operator that is not a view."""
        if name in _DRAWS:
            self._mark(result, is_uniform=name in _UNIFORM or (name == "uniform_" and tuple(args[1:]) in ((), (0, 1))))
        elif self._is_uniform and self._are_random(args):
            if name in _READS:
                self.is_found = True
            elif not self._has_certain_answer(name, args):
                self._follow(args, result)
        elif self._is_uniform and not self.meets_data:
            operands = (item for arg in args for item in (arg if isinstance(arg, (list, tuple)) else (arg,)))
            self.meets_data = any(map(self._is_drawn, operands))

    def _follow(self, args: Sequence[Any], result: Any) -> None:
        """Mark what was computed from random numbers alone. Some operators, such as a sort, have several results."""
        is_dropout_mask = not any(map(self._is_drawn, args))
        for tensor in filter(_is_dense, result if isinstance(result, (list, tuple)) else (result,)):
            self._mark(tensor, is_uniform=False)
            if is_dropout_mask:
                self._dropout_masks.add(tensor.untyped_storage())

    def _is_drawn(self, value: Any) -> bool:
        """Whether a value is a random tensor other than a dropout mask."""
        if not _is_dense(value):
            return False
        return value.untyped_storage() in self._is_uniform and value.untyped_storage() not in self._dropout_masks

    def _mark(self, result: Any, *, is_uniform: bool) -> None:
        if _is_dense(result):
            self._is_uniform[result.untyped_storage()] = is_uniform

    def _are_random(self, args: Sequence[Any]) -> bool:
        """Whether there is a tensor among the arguments, and all are random."""
        tensors = [argument for argument in args if isinstance(argument, Tensor)]
        return bool(tensors) and all(
            _is_dense(tensor) and tensor.untyped_storage() in self._is_uniform for tensor in tensors
        )

    def _has_certain_answer(self, name: str, args: Sequence[Any]) -> bool:
        """Whether a single uniform number is compared with a bound that it never crosses."""
        if name not in _COMPARISONS or isinstance(args[1], Tensor) or args[0].numel() != 1:
            return False
        return self._is_uniform[args[0].untyped_storage()] and not 0 < args[1] < 1


def _is_dense(value: Any) -> bool:
    return type(value) is Tensor and value.layout == torch.strided and not value.is_nested
