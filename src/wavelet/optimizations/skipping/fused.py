"""Fused heads: custom autograd functions that turn each token's features and label into a few numbers, as TRL's does.

1. A call that looks like one is postponed, and its outputs are `PerToken` tensors.
2. They stay lazy through ``view`` and ``reshape``. A ``masked_fill`` computes only the tokens that it keeps, and any
   other use computes all.
3. That such a function treats each token by itself is a guess, until the sampled check has confirmed it.

For example, a function takes features of shape (10, 16), a weight (1000, 16) and labels (10,), and returns (10,)
log-probabilities. The loss views them as (2, 5) and fills all but 3 with zeros. The function then runs on (3, 16).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from wavelet._utils._torch.tensors import wrapper_of
from wavelet.decisions.faults import is_own_fault
from wavelet.decisions.refusal import Code, Refused
from wavelet.devices.products.row_counts import extended
from wavelet.model.writes import as_tuple
from wavelet.optimizations.ledger import FUSED_HEADS, Ledger
from wavelet.optimizations.skipping.deferred import METADATA, Lazy
from wavelet.optimizations.skipping.heads import MIN_ROWS, has_too_few_rows
from wavelet.optimizations.skipping.postponed import CallContext
from wavelet.optimizations.skipping.row_counts import num_rows_for


class FusedCall:
    """One postponed call of a fused head.

    Args:
        ledger: The record of the current attempt. It counts the multiplications that are made and saved, and gets a
            failure if an argument changes before the call runs.
        call: Applies the custom autograd function.
        args: The function's arguments. The first is a matrix with a row of features for each token.
    """

    def __init__(self, ledger: Ledger, call: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self._ledger = ledger
        self._call = call
        self._args = args
        self._num_tokens = len(args[0])
        self._context = CallContext(ledger, [arg for arg in args if isinstance(arg, Tensor)])
        self._results: dict[bytes | None, tuple[Any, ...]] = {}  # by the mask of the computed tokens; None for all

    @staticmethod
    def suits(args: tuple[Any, ...]) -> bool:
        """Whether these are the features of some tokens, a weight for them, and a label for each."""
        features = args[0]
        if type(features) is not Tensor or features.dim() != 2:
            return False
        tensors = [arg for arg in args[1:] if isinstance(arg, Tensor)]
        has_weight = any(type(tensor) is nn.Parameter and tensor.shape[1:] == features.shape[1:] for tensor in tensors)
        if not has_weight:
            return False
        return any(tensor.shape == features.shape[:1] and tensor.dtype == torch.int64 for tensor in tensors)

    def outputs(self) -> Any:
        """Return a `PerToken` tensor in the place of each result, or None if the call cannot be postponed.

        The function is tried on zero tokens. Each result must then have zero rows, which suggests one row per token.
        """
        try:
            empty_result = self._run(torch.zeros(0, dtype=torch.long, device="cpu"))
        except Exception as error:
            if is_own_fault(error):
                raise
            return None  # the function need not support an empty input
        likes = as_tuple(empty_result)
        if not all(like is None or _has_no_rows(like) for like in likes):
            return None
        self._ledger.count_layer(self._num_tokens * self._work_per_token())
        outputs = tuple(
            None if like is None else PerToken.of(self, index, (self._num_tokens, *like.shape[1:]), like)
            for index, like in enumerate(likes)
        )
        return outputs if type(empty_result) is tuple else outputs[0]

    def result(self, index: int, needed: Tensor | None = None) -> Tensor:
        """Return an output. Given which tokens are ``needed``, the others may hold zeros."""
        has_computed_all = None in self._results
        if needed is None or has_computed_all:
            key = None
            rows = None
        else:
            key = needed.numpy().tobytes()
            rows = needed.nonzero()[:, 0]
        if key not in self._results:
            self._results[key] = as_tuple(self._run(None)) if rows is None else self._run_rounded(rows)
            num_computed = self._num_tokens if rows is None else len(rows)
            self._ledger.count_computed(num_computed * self._work_per_token())
        values: Tensor = self._results[key][index]
        if rows is None:
            return values
        self._ledger.used.add(FUSED_HEADS)
        return values.new_zeros(self._num_tokens, *values.shape[1:]).index_copy(0, rows, values)

    def _weight(self) -> Tensor:
        """Return the largest parameter, which is taken for the head's weight."""
        return max((arg for arg in self._args if isinstance(arg, nn.Parameter)), key=Tensor.numel)

    def _work_per_token(self) -> int:
        return self._weight().numel()

    def _run_rounded(self, rows: Tensor) -> tuple[Any, ...]:
        """Call the function for some tokens, of which the last may be repeated for accuracy or for a round number."""
        count, weight = len(rows), self._weight()
        with self._context.modes():
            num_needed = MIN_ROWS if weight.is_cpu and has_too_few_rows(rows, len(weight)) else count
            num_rows = num_rows_for(self._ledger, self._args[0], num_needed, weight.shape)
        if num_rows == count:
            return as_tuple(self._run(rows))
        self._ledger.count_added_rows((num_rows - count) * self._work_per_token())
        outputs = as_tuple(self._run(extended(rows, num_rows)))
        with self._context.modes():
            return tuple(None if output is None else output[:count] for output in outputs)

    def _run(self, rows: Tensor | None) -> Any:
        """Call the function for some tokens; for all if ``rows`` is None."""

        def selected(arg: Any) -> Any:
            if rows is None:
                return arg
            has_tokens = type(arg) is Tensor and arg.shape[:1] == (self._num_tokens,)
            return arg[rows] if has_tokens else arg

        self._context.verify()  # no argument may have been written or frozen since the call was postponed
        with self._context.modes(), self._ledger.not_counting():  # `outputs` and `result` count this work themselves
            return self._call(*map(selected, self._args))


def _has_no_rows(output: Any) -> bool:
    return isinstance(output, Tensor) and output.shape[:1] == (0,)


class PerToken(Lazy):
    """Stands for one output of a `FusedCall`, in any shape.

    Attributes:
        call, position: The call, and which of its outputs this is.
        features: How many numbers the output has for each token.
    """

    call: FusedCall
    position: int
    features: int

    @staticmethod
    def of(call: FusedCall, position: int, shape: tuple[int, ...], like: Tensor) -> PerToken:
        """Make a lazy output. ``like`` is the output of a call on zero tokens."""
        lazy: PerToken = wrapper_of(PerToken, shape, like.dtype, like.device, requires_grad=like.requires_grad)
        lazy.call = call
        lazy.position = position
        lazy.features = like.shape[1:].numel()
        return lazy

    def value(self) -> Tensor:
        return self.call.result(self.position).view(self.shape)

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (Tensor.register_hook, Tensor.retain_grad):  # they would get a view that nothing else uses
            raise Refused(Code.HOOK, "a hook sees the gradient of a fused head", FUSED_HEADS)
        if args and not kwargs and func not in METADATA and type(args[0]) is PerToken:
            result = _without_computing_all(func, args)
            if result is not None:
                return result
        return super().__torch_function__(func, types, args, kwargs)


def _without_computing_all(func: Any, args: Any) -> Any:
    """Apply an operator whose first argument is a `PerToken`; None if it needs all tokens."""
    output = args[0]
    if output.requires_grad and not torch.is_grad_enabled():  # the result must not pass gradients on
        return None
    if func in (Tensor.view, Tensor.reshape) and not isinstance(args[1], torch.dtype):
        shape = func(torch.empty(output.shape, device="meta"), *args[1:]).shape
        like = torch.empty(0, output.features, dtype=output.dtype, requires_grad=output.requires_grad)
        return PerToken.of(output.call, output.position, shape, like)
    if func is Tensor.masked_fill and type(args[1]) is Tensor and not isinstance(args[2], Lazy):
        mask = args[1]
        needed = ~mask.expand(output.shape).reshape(-1, output.features).all(1)  # a token with any unfilled number
        if needed.any():
            return func(output.call.result(output.position, needed).view(output.shape), *args[1:])
    return None
