"""Tensors that are computed only when they are used, and only for the tokens that are used.

The forward holds a `Deferred` tensor, which has a shape but no values. It shares a `Storage` with its views. The
storage holds `TokenRows`, a recipe for the rows of the packed matrix, which has a row for each real token.

1. A recipe runs later than its operator was called. So it runs under the grad mode, inference mode and autocast of that
   call, and the attempt fails if a tensor that it reads has changed since. `CallContext` does both.
2. A recipe never changes. Writes go to the dense tensor of a storage, which is packed again when it is next read.
3. In a dense tensor the padding holds made-up values. The attempt fails if a gradient reaches them.

For example, two texts of 3 and 5 tokens are padded to ids of shape (2, 5). A linear layer with 16 outputs returns a
`Deferred` of shape (2, 5, 16), whose packed matrix is (8, 16). If the loss reads only the last token of each text,
`TokenRows.get` computes (2, 16). If attention reads the tensor, `Storage.dense` computes (8, 16), and unpacks that to
(2, 5, 16).
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet._utils._torch.tensors import (
    reshaped_in_place,
    tree_map_only,
    version_of,
    without_subclass_overrides,
    wrapper_of,
)
from wavelet._utils.blame import delegate
from wavelet.devices.gradients import has_nonzero
from wavelet.waves.batch.layouts import Layout
from wavelet.waves.checks.outliers import make_outliers
from wavelet.waves.ledger import NEEDS_SKIPPED, PREFIXES, TOKENS, Ledger
from wavelet.waves.refusal import Code, Refused

_MAX_DEPTH = 48
"""How many operators may wait behind each other. Each takes a few Python frames, and Python limits recursion."""
_PREFIX_TOLERANCE = 1e-6
"""The relative difference up to which two copies of a prefix count as equal. Kernels may round rows differently."""
METADATA = {
    *(Tensor.size, Tensor.dim, Tensor.numel, Tensor.is_floating_point, Tensor.is_complex, Tensor.__len__),
    *(getattr(Tensor, name).__get__ for name in ("shape", "dtype", "device", "ndim", "layout", "requires_grad")),
    *(getattr(Tensor, name).__get__ for name in ("is_cpu", "is_cuda", "is_meta", "is_nested", "is_sparse")),
}
"""What a deferred tensor can tell without being computed."""


class CallContext:
    """The modes under which an operator was called, and the tensors that it has yet to read."""

    def __init__(self, ledger: Ledger, reads: Sequence[Tensor], device: str = "cpu") -> None:
        self._ledger = ledger
        self._device = device
        self._modes = _current_modes(device)
        self.watch(reads)

    def watch(self, tensors: Sequence[Tensor]) -> None:
        """Say which tensors must not change from now on. They replace those that were watched so far."""
        self._watched = [(tensor, version_of(tensor), tensor.requires_grad) for tensor in tensors]

    def verify(self) -> None:
        """Fail if a watched tensor was written, frozen or unfrozen, or was freed as a sharded weight is."""
        for tensor, version, requires_grad in self._watched:
            if type(tensor) is nn.Parameter and tensor.numel() and not tensor.untyped_storage().nbytes():
                # Even a forward that must run to its end cannot go on, since it would read freed memory.
                text = "the forward frees a weight that a skipping layer has yet to read"
                raise Refused(Code.WRITES_IN_PLACE, text, TOKENS)
            if version_of(tensor) != version or tensor.requires_grad != requires_grad:
                self._ledger.note(
                    Code.WRITES_IN_PLACE, "the forward changes a tensor that a skipping layer has yet to read"
                )

    def modes(self) -> AbstractContextManager[None]:
        """Return a context with the modes of the call."""
        if _current_modes(self._device) == self._modes:
            return nullcontext()
        return self._restored()

    @contextmanager
    def _restored(self) -> Iterator[None]:
        modes = self._modes
        with (
            torch.inference_mode(modes.is_inference),  # first, since it sets the grad mode too
            torch.set_grad_enabled(modes.has_gradients),
            torch.autocast(self._device, modes.dtype, modes.is_cast, cache_enabled=modes.caches_casts),
        ):
            yield


class _Modes(NamedTuple):
    """The thread's state on which an operator's result depends. The last three are autocast's."""

    has_gradients: bool
    is_inference: bool
    is_cast: bool
    dtype: torch.dtype
    caches_casts: bool


def _current_modes(device: str) -> _Modes:
    return _Modes(
        torch.is_grad_enabled(),
        torch.is_inference_mode_enabled(),
        torch.is_autocast_enabled(device),
        torch.get_autocast_dtype(device),
        torch.is_autocast_cache_enabled(),
    )


class TokenRows:
    """A matrix with a row for each token, as the result of an operator on other such matrices. It never changes.

    Args:
        ledger: of the attempt.
        layout: says which tokens have a row.
        compute: takes the wanted rows of the packed matrix, or None for all, and then those rows of each operand.
        operands: other `TokenRows`.
        reads: the tensors that ``compute`` uses, which must not be written before it runs.
        like: the result for no token at all, which shows its dtype and features.
        work: the multiplications for each row, if the operator is a linear layer.
        frozen_weight: that layer's, with a row for each output, if nothing in the layer is trained.

    Attributes:
        depth: the length of the longest chain of operators that must run to compute it.
    """

    def __init__(
        self,
        ledger: Ledger,
        layout: Layout,
        compute: Callable[..., Tensor],
        operands: Sequence[TokenRows],
        reads: Sequence[Tensor],
        like: Tensor,
        *,
        work: int = 0,
        frozen_weight: Tensor | None = None,
    ) -> None:
        self.ledger = ledger
        self.layout = layout
        self.like = like.detach().requires_grad_(like.requires_grad)
        self.operands = operands
        self.work = work
        self.frozen_weight = frozen_weight
        self.depth: int = 1 + max((operand.depth for operand in operands), default=0)
        self._compute: Callable[..., Tensor] | None = compute  # None once all rows are computed
        self._context = CallContext(ledger, reads, layout.device.type)
        self._num_selected = 0  # the rows that were computed for selections, which is wasted if all are needed later
        self._cached: tuple[Tensor | None, Tensor] | None = None  # the rows that were last wanted, and their values

    @classmethod
    def of(cls, ledger: Ledger, layout: Layout, dense: Tensor) -> TokenRows:
        """Take the rows of a tensor that exists."""
        flat = dense.reshape(layout.size, dense.size(-1))
        if len(layout.shared) and not _are_rows_close(flat.detach(), layout.shared, layout.sources):
            text = "samples with the same prefix have different activations for it"
            ledger.note(Code.DIFFERENT_PREFIXES, text, PREFIXES)

        def gather(wanted: Tensor | None) -> Tensor:
            if wanted is not None:
                return flat.index_select(0, layout.on_device.live[wanted])
            if layout.is_full:
                return flat
            return flat.index_select(0, layout.on_device.live)

        return cls(ledger, layout, gather, (), [flat], flat[:0].clone())

    @classmethod
    def of_packed(cls, ledger: Ledger, layout: Layout, packed: Tensor, *, work: int = 0) -> TokenRows:
        """Take a packed matrix that has been computed at once, with ``work`` multiplications for each row."""
        ledger.count_layer(work * layout.size, at_padding=work * len(layout.skipped))
        ledger.count_computed(work * len(packed), work * len(layout.shared))

        def select(wanted: Tensor | None) -> Tensor:
            return packed if wanted is None else packed.index_select(0, wanted)

        return cls(ledger, layout, select, (), [packed], packed[:0].clone())

    def get(self, wanted: Tensor | None) -> Tensor:
        """Return some rows of the packed matrix; all for None.

        The last result is cached by the identity of ``wanted``, so that an operand of several operators runs once.
        """
        is_complete = self._compute is None
        if self._cached is not None and (is_complete or self._cached[0] is wanted):
            self._context.verify()
            with self._context.modes():
                cached_rows, values = self._cached
                if cached_rows is wanted or wanted is None:
                    return values
                return values.index_select(0, wanted)
        values = self.run(wanted, *(operand.get(wanted) for operand in self.operands))
        self._cached = wanted, values
        if wanted is None:
            self._drop_recipe(values)
        return values

    def run(self, wanted: Tensor | None, *operands: Tensor) -> Tensor:
        """Apply the operator to some rows of its operands."""
        assert self._compute is not None
        self._context.verify()
        with self._context.modes():
            values = self._compute(wanted, *operands)
        num_shared = len(self.layout.shared) if wanted is None else 0
        self.ledger.count_computed(self.work * len(values), self.work * num_shared)
        if wanted is not None:
            self._num_selected += len(values)
        return values

    def down_to_linear(self) -> list[TokenRows]:
        """Return the last linear layer, followed by the operators on its result up to this one.

        The list is empty if one of them has several operands, or if no linear layer is waiting to run.
        """
        steps = [self]
        while len(steps[0].operands) == 1:
            if steps[0].work:
                return steps
            steps.insert(0, steps[0].operands[0])
        return []

    def unpacked(self) -> Tensor:
        """Return a row for each position. Skipped ones repeat a real token, since zeros would hide ``x ** 2``.

        That is, a loss that squares the padding would give zeros no gradient, and nothing would show that it reads it.
        """
        values = self.get(None)
        layout = self.layout
        ledger = self.ledger
        if layout.is_full:
            return values
        with self._context.modes():
            dense = values.index_select(0, layout.on_device.packed_row)
            if ledger.has_outliers:  # a copy only ties with a real token, so a maximum would not show that it reads it
                make_outliers(dense, layout, in_range=ledger.fills_in_range)

        def verify_padding_is_unread(gradients: tuple[Tensor | None, ...]) -> None:
            if gradients[0] is not None:
                is_read = has_nonzero(gradients[0].index_select(0, layout.on_device.skipped))
                ledger.alarms.add(is_read, partial(ledger.note, Code.READS_PADDING, NEEDS_SKIPPED))

        if len(layout.skipped):
            ledger.note_padding()
            if dense.grad_fn is not None:
                dense.grad_fn.register_prehook(verify_padding_is_unread)
        if len(layout.shared):
            ledger.used.add(PREFIXES)
        with self._context.modes():
            return reshaped_in_place(dense, (*layout.grid, dense.size(1)))

    def _drop_recipe(self, values: Tensor) -> None:
        """Let go of the operands, now that ``values`` holds all rows."""
        self._compute = None
        self.operands = ()
        self.depth = 0
        # Without padding the dense tensor is this very memory. A write to it must not reach the operators that were
        # called before that write and still wait for these rows.
        self._context.watch([values])
        self.ledger.count_repeated(self.work * self._num_selected)


def _are_rows_close(flat: Tensor, rows: Tensor, other_rows: Tensor) -> bool:
    """Whether two lists of rows of a matrix hold the same values up to rounding."""
    first = flat.index_select(0, rows)
    second = flat.index_select(0, other_rows)
    if torch.equal(first, second):
        return True
    return bool(((first - second).abs().amax(1) <= _PREFIX_TOLERANCE * second.abs().amax(1)).all())


class Storage:
    """What a deferred tensor shares with its views: its rows and, once that was needed, the tensor itself.

    Args:
        rows: its values until an operator writes to it.
        scope: the checkpointed block, or the whole forward, in which it was made.
    """

    def __init__(self, rows: TokenRows, scope: object) -> None:
        self.layout = rows.layout
        self.scope = scope
        self._rows = rows
        self._dense: Tensor | None = None
        self._version = 0  # that of the dense tensor when it was computed
        if rows.depth > _MAX_DEPTH:
            rows.get(None)

    @property
    def is_written(self) -> bool:
        """Whether an operator has changed it in place."""
        return self._dense is not None and version_of(self._dense) != self._version

    def rows(self) -> TokenRows:
        """Return the current values. After a write only the dense tensor has them, so that is packed again."""
        if self._dense is not None and self.is_written:
            return TokenRows.of(self._rows.ledger, self.layout, self._dense)
        return self._rows

    def dense(self) -> Tensor:
        """Return the tensor, with the positions in one dimension or two."""
        if self._dense is None:
            self._dense = self._rows.unpacked()
            self._version = version_of(self._dense)
        return self._dense


class Lazy(Tensor):
    """Stands for a tensor that is not computed yet. Any operator that does not know it computes it."""

    @abstractmethod
    def value(self) -> Tensor:
        """Return the tensor."""

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in METADATA:
            with without_subclass_overrides():
                return func(*args, **(kwargs or {}))
        args, kwargs = computed((args, kwargs or {}))
        return delegate(func, *args, **kwargs)

    @classmethod
    def __torch_dispatch__(cls, func: Any, *_: Any, **__: Any) -> Any:  # type: ignore[override]
        # Only a call that has bypassed `__torch_function__` gets here. That is below autograd, where values that were
        # computed now would have no gradient.
        raise Refused(Code.HIDDEN_CODE, f"{func} is called from code that skipping cannot see", TOKENS)


class Deferred(Lazy):
    """Stands for a tensor with a row of features for each token."""

    source: Storage

    @staticmethod
    def of(storage: Storage, tokens: Sequence[int]) -> Deferred:
        """Make one whose shape starts with ``tokens``."""
        like = storage.rows().like
        deferred: Deferred = wrapper_of(Deferred, (*tokens, like.size(1)), like)
        deferred.source = storage
        return deferred

    def value(self) -> Tensor:
        dense = self.source.dense()
        return dense if dense.shape == self.shape else dense.view(self.shape)


def computed(value: Any, compute: Callable[[Any], Tensor] = lambda lazy: lazy.value()) -> Any:
    """Return ``value`` with ordinary tensors in the place of lazy ones."""
    if isinstance(value, Tensor):
        return compute(value) if isinstance(value, Lazy) else value
    # This runs for most operators, so the usual containers are walked here and not by torch's slower pytrees.
    if type(value) in (tuple, list):
        return type(value)(computed(item, compute) for item in value)
    if type(value) is dict:
        return {key: computed(item, compute) for key, item in value.items()}
    if isinstance(value, (tuple, dict)):  # a subclass, such as a named tuple or a model's output
        return tree_map_only(Lazy, compute, value)
    return value
