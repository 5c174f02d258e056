"""Tensors that stand for packed rows, and are unpacked only for an operator that needs every position.

The forward holds a `Deferred` tensor, which has a shape but no values. It shares a `Storage` with its views. The
storage holds `TokenRows`, which may exist or wait to be computed. The rows never change. Writes go to the dense tensor
of the storage, which is packed again when it is next read.

For example, two texts of 3 and 5 tokens are padded to ids of shape (2, 5). A linear layer with 16 outputs returns a
`Deferred` of shape (2, 5, 16), whose packed matrix is (8, 16).
"""

from __future__ import annotations

import weakref
from abc import abstractmethod
from collections.abc import Callable, Collection
from typing import Any, ClassVar, NamedTuple, Protocol

from torch import Tensor

from wavelet._utils._torch.interception import saved_tensor_hooks, without_modes
from wavelet._utils._torch.tensors import tree_map_only, version_of, without_subclass_overrides, wrapper_of
from wavelet._utils.blame import delegate
from wavelet.decisions.refusal import Code, Feature, Refused
from wavelet.optimizations.ledger import TOKENS
from wavelet.optimizations.skipping.rows import PendingRows, TokenRows

MAX_DEPTH = 48
"""How many operators may wait behind each other. Each takes a few Python frames, and Python limits recursion."""
METADATA = {
    *(Tensor.size, Tensor.dim, Tensor.numel, Tensor.is_floating_point, Tensor.is_complex, Tensor.__len__),
    *(getattr(Tensor, name).__get__ for name in ("shape", "dtype", "device", "ndim", "layout", "requires_grad")),
    *(getattr(Tensor, name).__get__ for name in ("is_cpu", "is_cuda", "is_meta", "is_nested", "is_sparse")),
}
"""What a deferred tensor can tell without being computed."""


class Storage:
    """What a deferred tensor shares with its views: its rows and, once that was needed, the tensor itself.

    Args:
        rows: The tensor's values, until an operator writes to the tensor.
        scope: The checkpointed block, or the whole forward, in which the tensor was made.

    Attributes:
        packed: The packed matrix, if it has existed from the start and nothing can have been written; else None.
    """

    _dense: Tensor | None = None
    _version = 0  # the version of the dense tensor when it was computed
    _after_unpacking: Callable[[], None] | None = None

    def __init__(self, rows: TokenRows, scope: BlockScope) -> None:
        self.layout = rows.layout
        self.scope = scope
        self.packed = rows.values
        self._rows = rows
        if rows.depth > MAX_DEPTH:
            rows.get(None)
        scope.add(self)

    @property
    def is_unpacked(self) -> bool:
        """Whether the tensor itself exists, so that an operator may write to it."""
        return self._dense is not None

    @property
    def is_written(self) -> bool:
        """Whether an operator has changed the tensor in place."""
        return self._dense is not None and version_of(self._dense) != self._version

    def rows(self) -> TokenRows:
        """Return the current values. After a write only the dense tensor has them, so that is packed again."""
        if self._dense is not None and self.is_written:
            return PendingRows.of(self._rows.ledger, self.layout, self._dense)
        return self._rows

    def dense(self) -> Tensor:
        """Return the tensor, with the positions in one dimension or two."""
        if self._dense is None:
            self._dense = self._rows.unpacked()
            self.packed = None
            self._version = version_of(self._dense)
            if self._after_unpacking is not None:
                self._after_unpacking()
        return self._dense

    def call_after_unpacking(self, function: Callable[[], None]) -> None:
        """Have a function called once the tensor exists, and before anything can write to it."""
        self._after_unpacking = function


class Lazy(Tensor):
    """Stands for a tensor that is not computed yet. An operator without a handler triggers the computation."""

    part: ClassVar[Feature] = TOKENS
    """The part of the fast path without which there would be an ordinary tensor."""

    @abstractmethod
    def value(self) -> Tensor:
        """Return the ordinary tensor, computing it if necessary."""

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
        raise Refused(Code.HIDDEN_CODE, f"{func} is called from code that skipping cannot see", cls.part)


class Deferred(Lazy):
    """Stands for a tensor with a row of features for each token. ``tokens`` is its shape without the features."""

    # As plain attributes these two need no call of a mode. LoRA asks for them in each layer.
    dtype: Any = None
    device: Any = None
    source: Storage
    tokens: tuple[int, ...]
    num_features: int

    @staticmethod
    def of(storage: Storage, rows: TokenRows, tokens: tuple[int, ...]) -> Deferred:
        """Make a deferred tensor whose shape starts with ``tokens``, given the current rows of its storage."""
        like = rows.row_type if rows.values is None else rows.values
        dtype, device = like.dtype, like.device
        shape = *tokens, like.shape[1]
        deferred: Deferred = wrapper_of(Deferred, shape, dtype, device, requires_grad=rows.requires_grad)
        deferred.source = storage
        deferred.tokens = tokens
        deferred.num_features = shape[-1]
        deferred.dtype = dtype
        deferred.device = device
        return deferred

    def to(self, *args: Any, **kwargs: Any) -> Any:
        """Spare the mode the casts that change nothing, of which LoRA makes two in each layer."""
        if len(args) == 1 and args[0] is self.dtype and not kwargs:
            return self
        return delegate(Tensor.to, self, *args, **kwargs)

    def value(self) -> Tensor:
        dense = self.source.dense()
        return dense if dense.shape == self.shape else dense.view(self.shape)


def computed(value: Any, compute: Callable[[Any], Tensor] = lambda lazy: lazy.value()) -> Any:
    """Return ``value`` with ordinary tensors in the place of lazy ones."""
    if isinstance(value, Tensor):
        return compute(value) if isinstance(value, Lazy) else value
    # This runs for most operators, so the usual containers are walked here and not by torch's slower pytrees.
    if type(value) in (tuple, list):
        return type(value)([computed(item, compute) for item in value])
    if type(value) is dict:
        return {key: computed(item, compute) for key, item in value.items()}
    if isinstance(value, (tuple, dict)):  # a subclass, such as a named tuple or a model's output
        return tree_map_only(Lazy, compute, value)
    return value


class Waiting(Protocol):
    """The storage of deferred tensors, or the step that makes arranged ones."""

    def dense(self) -> Any:
        """Compute and return the unpacked result."""


class PackedTensor(NamedTuple):
    """An ordinary tensor whose rows were taken. They may be used again as long as its ``state`` is the same."""

    tensor: weakref.ref[Tensor]
    state: tuple[Any, ...]
    rows: TokenRows


class BlockScope:
    """The whole forward, or one run of a checkpointed block. It numbers its storages and steps as they are made.

    Args:
        kept: The numbers of the storages and steps to keep alive, since the block's first run has computed them.

    Attributes:
        hooks: The saved-tensor hooks under which the scope began.
        flushed: The numbers of the storages and steps that a flush has computed.
        last_packed: The last ordinary tensor whose rows were taken.
    """

    def __init__(self, kept: Collection[int] = ()) -> None:
        self.hooks = saved_tensor_hooks()
        self.flushed: set[int] = set()
        self.last_packed: PackedTensor | None = None
        self._kept = kept
        # These are weak, since what nobody holds need not be computed.
        self._storages: dict[int, weakref.ref[Waiting]] = {}
        self._steps: dict[int, weakref.ref[Waiting]] = {}
        self._held: list[Waiting] = []
        self._count = 0

    def add(self, waiting: Waiting, *, is_step: bool = False) -> None:
        """Note a storage or a step that was made here."""
        (self._steps if is_step else self._storages)[self._count] = weakref.ref(waiting)
        if self._count in self._kept:
            self._held.append(waiting)  # the first run computed it, so the recomputation must too
        self._count += 1

    def note_packed(self, packed: PackedTensor) -> None:
        """Remember the last ordinary tensor whose rows were taken."""
        self.last_packed = packed

    def clear(self) -> None:
        """Forget all storages, steps and rows."""
        self._storages = {}
        self._steps = {}
        self._held = []
        self.last_packed = None

    def flush(self) -> None:
        """Compute all storages and steps that are still alive."""
        self.last_packed = None
        self.flush_steps()  # first, since they keep storages alive
        self._compute(self._storages)

    def flush_steps(self) -> None:
        """Compute the steps that are still alive."""
        self._compute(self._steps)

    def _compute(self, numbered: dict[int, weakref.ref[Waiting]]) -> None:
        alive = {number: waiting for number, reference in numbered.items() if (waiting := reference()) is not None}
        numbered.clear()
        with without_modes():
            for waiting in alive.values():
                waiting.dense()
        self.flushed.update(alive)
