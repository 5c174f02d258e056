"""Tensors that are computed only when they are used, and only for the tokens that are used."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any

import numpy
import torch
from torch import Tensor

from wavelet._torch.tensors import tree_map_only, version_of, without_subclass_overrides, wrapper_of
from wavelet.microbatches.microbatch import Unchecked
from wavelet.skipping.layouts import Layout

_MAX_DEPTH = 48
"""Operators that may wait behind each other. Computing them takes a few Python frames each."""
METADATA = {
    *(Tensor.size, Tensor.dim, Tensor.numel, Tensor.is_floating_point, Tensor.is_complex, Tensor.__len__),
    *(getattr(Tensor, name).__get__ for name in ("shape", "dtype", "device", "ndim", "layout", "requires_grad")),
    *(getattr(Tensor, name).__get__ for name in ("is_cpu", "is_cuda", "is_meta", "is_nested", "is_sparse")),
}
"""What a deferred tensor can tell without being computed."""


class Ledger:
    """What skipping has done in one forward and its backward.

    Args:
        is_trial: whether this is a check, which has no dropout and fills the padding with values that stand out.

    Attributes:
        work, computed: the multiplications that linear layers have for all tokens, and those that were made.
        has_padding: whether any padding was skipped.
        failure: why the result cannot be used; empty if it can.
    """

    def __init__(self, *, is_trial: bool = False) -> None:
        self.is_trial = is_trial
        self.work = self.computed = 0
        self.has_padding, self.failure = False, ""

    def fail(self, reason: str) -> Unchecked:
        """Note a failure, since the loss function may catch the error that this returns."""
        self.failure = self.failure or reason
        return Unchecked(reason)


class Rows:
    """A matrix with a row for each token, as the result of an operator on other such matrices. It never changes.

    The operator runs later under the grad mode and autocast of this moment.

    Args:
        compute: takes the wanted rows of the packed matrix, or None for all, and then those rows of each operand.
        operands: other `Rows`.
        reads: the tensors that ``compute`` uses, which must not be written before it runs.
        like: the result for no token at all, which shows its dtype and features.
    """

    def __init__(
        self,
        ledger: Ledger,
        layout: Layout,
        compute: Callable[..., Tensor],
        operands: Sequence[Rows],
        reads: Sequence[Tensor],
        like: Tensor,
    ) -> None:
        self.ledger, self.layout, self.like = ledger, layout, like.detach().requires_grad_(like.requires_grad)
        self._compute: Callable[..., Tensor] | None = compute
        self._operands, self._reads = operands, [(each, version_of(each), each.requires_grad) for each in reads]
        self._modes = torch.is_grad_enabled(), torch.is_autocast_enabled("cpu"), torch.get_autocast_dtype("cpu")
        self._known: tuple[Tensor | None, Tensor] | None = None
        self.depth: int = 1 + max((each.depth for each in operands), default=0)
        if self.depth > _MAX_DEPTH:
            self.get(None)

    @classmethod
    def of(cls, ledger: Ledger, layout: Layout, dense: Tensor) -> Rows:
        """Take the rows of a tensor that exists."""
        flat = dense.reshape(layout.size, dense.size(-1))

        def gather(wanted: Tensor | None) -> Tensor:
            if wanted is None:
                return flat if layout.is_full else flat.index_select(0, layout.live)
            return flat.index_select(0, layout.live[wanted])

        return cls(ledger, layout, gather, (), [flat], flat[:0].clone())

    def get(self, wanted: Tensor | None) -> Tensor:
        """Return some rows of the packed matrix; all for None.

        Raises:
            Unchecked: an input has changed since the operator was called.
        """
        if any(version_of(each) != version or each.requires_grad != flag for each, version, flag in self._reads):
            raise self.ledger.fail("the forward changes a tensor that a skipping layer has yet to read")
        if self._known is not None and self._known[0] is wanted:
            return self._known[1]
        has_gradients, is_cast, dtype = self._modes
        is_same = is_cast == torch.is_autocast_enabled("cpu") and dtype == torch.get_autocast_dtype("cpu")
        with torch.set_grad_enabled(has_gradients), nullcontext() if is_same else torch.autocast("cpu", dtype, is_cast):
            if self._compute is None:
                assert self._known is not None
                assert wanted is not None
                return self._known[1].index_select(0, wanted)
            values = self._compute(wanted, *(each.get(wanted) for each in self._operands))
        self._known = wanted, values
        if wanted is None:  # without padding the dense tensor is this memory, and may be written
            self._compute, self._operands, self.depth = None, (), 0
            self._reads = [(values, version_of(values), values.requires_grad)]
        return values

    def unpacked(self) -> Tensor:
        """Return a row for each position. Skipped ones repeat a real token, since zeros would hide ``x ** 2``."""
        values, layout, ledger = self.get(None), self.layout, self.ledger
        if layout.is_full:
            return values
        with torch.set_grad_enabled(self._modes[0]):
            dense = values.index_select(0, layout.place)
            if ledger.is_trial:  # a copy only ties with a real token, so a maximum would not show that it reads it
                dense = dense + _outliers(values.detach(), layout)

        def verify(gradients: tuple[Tensor | None, ...]) -> None:
            if gradients[0] is not None and gradients[0].index_select(0, layout.skipped).count_nonzero():
                ledger.fail("the loss depends on the padding")

        if dense.grad_fn is not None:
            dense.grad_fn.register_prehook(verify)
        ledger.has_padding = True
        return dense


def _outliers(values: Tensor, layout: Layout) -> Tensor:
    """Return what takes each feature of the skipped tokens above or below all real ones."""
    signs = torch.from_numpy(numpy.random.default_rng(0).choice([-3, 3], (layout.size, 1)))
    return signs * ~layout.real[:, None] * values.abs().amax(0)


class Storage:
    """What a deferred tensor shares with its views: its rows and, once that was needed, the tensor itself."""

    def __init__(self, rows: Rows) -> None:
        self._rows, self._version = rows, 0
        self._dense: Tensor | None = None
        self.layout = rows.layout

    @property
    def is_written(self) -> bool:
        """Whether an operator has changed it in place."""
        return self._dense is not None and version_of(self._dense) != self._version

    def rows(self) -> Rows:
        """Return the current values."""
        if self._dense is not None and self.is_written:
            return Rows.of(self._rows.ledger, self.layout, self._dense)
        return self._rows

    def dense(self) -> Tensor:
        """Return the tensor, with shape (positions, features)."""
        if self._dense is None:
            self._dense = self._rows.unpacked()
            self._version = version_of(self._dense)
        return self._dense


class Deferred(Tensor):
    """Stands for a tensor with a row of features for each token. Any operator that does not know it computes it."""

    source: Storage

    @staticmethod
    def of(storage: Storage, tokens: Sequence[int]) -> Deferred:
        """Make one whose shape starts with ``tokens``."""
        like = storage.rows().like
        deferred: Deferred = wrapper_of(Deferred, (*tokens, like.size(1)), like)
        deferred.source = storage
        return deferred

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in METADATA:
            with without_subclass_overrides():
                return func(*args, **(kwargs or {}))
        args, kwargs = computed((args, kwargs or {}))
        return func(*args, **kwargs)

    @classmethod
    def __torch_dispatch__(cls, func: Any, *_: Any, **__: Any) -> Any:  # type: ignore[override]
        raise Unchecked(f"{func} is called from code that skipping cannot see")


def computed(value: Any) -> Any:
    """Return ``value`` with ordinary tensors in the place of deferred ones."""
    return tree_map_only(Deferred, lambda each: each.source.dense().view(each.shape), value)
