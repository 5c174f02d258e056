"""Verifying without a gradient that no result of an evaluation depends on skipped tokens.

In training, a gradient that reaches the made-up values at the padding shows that the loss has read them. An evaluation
has no backward, so it follows those values forwards:

1. A tensor with made-up values gets a *shadow*, which is a copy with very different values at the padding.
2. An operator that takes such a tensor runs a second time on the shadows. If its two results differ, the second result
   becomes the shadow of the first. Views share their shadow as they share their memory.
3. The padding counts as read if a difference reaches Python, a shape, or a tensor that outlives the forward.
4. The one exception to rule 3 is a tensor that differs only at positions that the batch's labels mark as ignored. An
   array or a list has no such exception, since nothing shows what the function goes on to compute from it.

For example, ``(hidden * mask).sum(1)`` multiplies twice. Both products are equal, so the sum runs once. In contrast,
``hidden.mean(1)`` has a shadow, as has all that is computed from it, and the batch is repeated with its padding. Packed
rows hold no made-up values, so most operators of a transformer run once.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor, UntypedStorage

from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.tensors import (
    EagerDispatchMode,
    base_of,
    has_storage,
    is_plain_memory,
    schema_of,
    without_dispatch_modes,
)
from wavelet._utils.blame import delegate
from wavelet.waves.batch.ignored import IgnoredPositions
from wavelet.waves.batch.layouts import Layout
from wavelet.waves.checks.stand_ins import OUTLIER_FACTOR

EXPORTS = frozenset(
    {
        *(Tensor.numpy, Tensor.__array__, Tensor.tolist, Tensor.data_ptr, Tensor.__dlpack__),
        *(Tensor.__repr__, Tensor.__format__, Tensor.__reduce_ex__, Tensor.__deepcopy__),
    }
)
"""These methods hand a tensor's values to other code without calling an operator on it."""
_TAKE_ONLY_SHAPE = frozenset(
    {
        *(f"{kind}_like" for kind in ("empty", "zeros", "ones", "full", "rand", "randn", "randint")),
        *(f"new_{kind}" for kind in ("empty", "empty_strided", "zeros", "ones", "full")),
    }
)
_ORDERINGS = frozenset({"lt", "le", "gt", "ge"})
_EQUALITIES = frozenset({"eq", "ne"})


class _Shadow(NamedTuple):
    """The second copy of a storage.

    Args:
        values: The copy, in the shape of the tensor for which the storage was made.
        paddings: The names of the layouts whose made-up values have reached the storage.
    """

    values: Tensor
    paddings: frozenset[str]


class Shadows(EagerDispatchMode):
    """Surrounds one forward on a CPU, and keeps the shadows of its tensors.

    Args:
        ignored: The positions at which a result may hold made-up values.
        on_read: Called with the name of each padding that is read.
    """

    def __init__(self, ignored: IgnoredPositions, on_read: Callable[[str], None]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._ignored = ignored
        self._on_read = on_read
        self._shadows: weakref.WeakKeyDictionary[UntypedStorage, _Shadow] = weakref.WeakKeyDictionary()
        self._is_paused = False

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if self._is_paused or func.is_view or not self._shadows:
            return delegate(func, *args, **kwargs)
        with without_modes():
            paddings = self._paddings_in((*args, *kwargs.values()))
            if not paddings or torch.Tag.inplace_view in func.tags or func.overloadpacket.__name__ in _TAKE_ONLY_SHAPE:
                return delegate(func, *args, **kwargs)
            return self._run_operator(func, args, kwargs, paddings)

    def add(self, dense: Tensor, layout: Layout) -> None:
        """Give a shadow to a tensor of shape (samples, tokens, ...) whose skipped tokens hold made-up values."""
        with self._paused():
            self._copy_storage_of(dense, frozenset({layout.name}))
            generator = numpy.random.default_rng(0)  # torch's generator must not advance
            # Each token gets both signs, so that a maximum and a minimum both notice a single token.
            feature_signs = torch.from_numpy(generator.choice([-1, 1], dense.shape[2:])).to(dense.dtype)
            token_signs = (torch.from_numpy(generator.choice([-1, 1], layout.size)) * ~layout.real).to(dense.dtype)
            magnitudes = torch.maximum(dense.amax((0, 1)), -dense.amin((0, 1)))
            token_signs = token_signs.view(*layout.grid, *[1] * magnitudes.dim())
            self._shadow_of(dense).addcmul_(token_signs, feature_signs * magnitudes, value=OUTLIER_FACTOR)

    def has_any(self, arguments: Sequence[Any]) -> bool:
        """Whether any tensor among some arguments has a shadow."""
        if not self._shadows:
            return False
        with without_modes():
            return bool(self._paddings_in(arguments))

    def run_kernel(self, kernel: Callable[..., Tensor], *args: Any) -> Tensor:
        """Apply rule 2 to a kernel of ours, which reads its arguments' memory without an operator."""
        with self._paused():
            result = kernel(*args)
            if paddings := self._paddings_in(args):
                self._compare(result, kernel(*self._shadow_of(args)), paddings)
        return result

    def verify_export(self, tensor: Tensor) -> None:
        """Apply rule 3 to a tensor that is passed to one of `EXPORTS`."""
        with self._paused():
            paddings = self._paddings_in([tensor])
            if paddings and not torch.equal(tensor, self._shadow_of(tensor)):
                self._note_read(paddings)

    def verify_survivors(self) -> None:
        """Apply rule 3 after the forward to the tensors that it has returned, or has kept anywhere."""
        if self._paddings_of_survivors():
            gc.collect()  # a reference cycle may be all that holds them
            self._note_read(self._paddings_of_survivors())
        self._shadows.clear()

    @contextmanager
    def _paused(self) -> Iterator[None]:
        """Surround work on the shadows themselves."""
        self._is_paused = True
        try:
            with without_modes():
                yield
        finally:
            self._is_paused = False

    def _run_operator(self, func: Any, args: Any, kwargs: dict[str, Any], paddings: frozenset[str]) -> Any:
        written = _written_by(func, args, kwargs)
        if _draws_random_numbers(func) or not all(map(is_plain_memory, written)):  # it cannot run twice
            self._note_read(paddings)
            return delegate(func, *args, **kwargs)
        for target in written:
            self._copy_storage_of(target, paddings)
        shadow_args = self._shadow_of(args)
        shadow_kwargs = {name: self._shadow_of(value) for name, value in kwargs.items()}
        result = delegate(func, *args, **kwargs)
        try:
            shadow_result = func(*shadow_args, **shadow_kwargs)
        except (RuntimeError, IndexError):  # whether the operator raises depends on the padding
            self._note_read(paddings)
            return result
        if (undecided := _undecided_comparisons(func, args, shadow_args)) is not None:
            shadow_result.copy_(torch.logical_xor(result, undecided))
        self._compare(result, shadow_result, paddings)
        for storage in {target.untyped_storage() for target in written}:
            if storage in self._shadows and torch.equal(*self._both_copies(storage)):
                del self._shadows[storage]
        return result

    def _compare(self, result: Any, shadow_result: Any, paddings: frozenset[str]) -> None:
        """Keep the result for the shadows wherever it differs from the real result."""
        if isinstance(result, (list, tuple)) and len(result) == len(shadow_result):
            for pair in zip(result, shadow_result, strict=True):
                self._compare(*pair, paddings)
        elif not isinstance(result, Tensor):
            if result != shadow_result:
                self._note_read(paddings)
        elif not is_plain_memory(result) or _geometry_of(result) != _geometry_of(shadow_result):
            self._note_read(paddings)
        elif result.untyped_storage() not in self._shadows and not torch.equal(result, shadow_result):
            self._shadows[result.untyped_storage()] = _Shadow(shadow_result, paddings)

    def _copy_storage_of(self, target: Tensor, paddings: frozenset[str]) -> None:
        """Make sure that a tensor which is about to get made-up values has a shadow."""
        storage = target.untyped_storage()
        if (shadow := self._shadows.get(storage)) is not None:
            self._shadows[storage] = shadow._replace(paddings=shadow.paddings | paddings)
            return
        base = base_of(target)
        copy = _flat(storage, target.dtype).clone().untyped_storage()
        self._shadows[storage] = _Shadow(_view_like(target if base is None else base, copy), paddings)

    def _shadow_of(self, value: Any) -> Any:
        """Return an argument with its shadows in the place of its tensors."""
        if type(value) in (list, tuple):
            return type(value)(map(self._shadow_of, value))
        shadow = self._find(value)
        return value if shadow is None else _view_like(value, shadow.values.untyped_storage())

    def _find(self, value: Any) -> _Shadow | None:
        has_memory = isinstance(value, Tensor) and value.layout == torch.strided and has_storage(value)
        return self._shadows.get(value.untyped_storage()) if has_memory else None

    def _paddings_in(self, arguments: Sequence[Any]) -> frozenset[str]:
        paddings: frozenset[str] = frozenset()
        for argument in arguments:
            if type(argument) in (list, tuple):
                paddings |= self._paddings_in(argument)
            elif (shadow := self._find(argument)) is not None:
                paddings |= shadow.paddings
        return paddings

    def _both_copies(self, storage: UntypedStorage) -> tuple[Tensor, Tensor]:
        """Return all values of a storage and of its shadow, in their tensor's shape if that covers the storage."""
        values = self._shadows[storage].values
        if values.nbytes != storage.nbytes():
            values = _flat(values.untyped_storage(), values.dtype)
        return _view_like(values, storage), values

    def _paddings_of_survivors(self) -> frozenset[str]:
        paddings: frozenset[str] = frozenset()
        with self._paused():
            for storage, shadow in list(self._shadows.items()):
                if not self._ignored.cover(torch.ne(*self._both_copies(storage))):
                    paddings |= shadow.paddings
        return paddings

    def _note_read(self, paddings: frozenset[str]) -> None:
        for name in sorted(paddings):
            self._on_read(name)


def _flat(storage: UntypedStorage, dtype: torch.dtype) -> Tensor:
    with without_dispatch_modes():  # a check's sandbox would take ``set_`` for a write to the user's state
        return torch.empty(0, dtype=dtype, device="cpu").set_(storage)


def _view_like(tensor: Tensor, storage: UntypedStorage) -> Tensor:
    """Return the view of a storage that a tensor is of its own storage."""
    return _flat(storage, tensor.dtype).as_strided(*_geometry_of(tensor))


def _geometry_of(tensor: Tensor) -> tuple[torch.Size, tuple[int, ...], int]:
    return tensor.shape, tensor.stride(), int(tensor.storage_offset())


def _written_by(func: Any, args: Any, kwargs: dict[str, Any]) -> list[Tensor]:
    schema = schema_of(func)
    if not schema.is_mutable:
        return []
    written: list[Tensor] = []
    for position, argument in enumerate(schema.arguments):
        value = args[position] if position < len(args) else kwargs.get(argument.name)
        if argument.alias_info and argument.alias_info.is_write and value is not None:
            written += value if isinstance(value, (list, tuple)) else [value]
    return written


def _draws_random_numbers(func: Any) -> bool:
    """Torch tags its fused attention so too, although on a CPU that has no dropout."""
    return torch.Tag.nondeterministic_seeded in func.tags and "attention" not in func.overloadpacket.__name__


def _undecided_comparisons(func: Any, args: Any, shadow_args: Any) -> Tensor | None:
    """Return where a comparison has made-up operands, or None for any other operator.

    Two made-up values may well give the same answer where the true value gives the other. For example, a model may
    have learned to predict the padding id, which neither of two made-up predictions equals.
    """
    name = func.overloadpacket.__name__
    compares_classes = name in _EQUALITIES and not (args[0].is_floating_point() or args[0].is_complex())
    if name not in _ORDERINGS and not compares_classes:
        return None
    first, second = args
    undecided: Tensor = (first != shadow_args[0]) | (second != shadow_args[1])
    if compares_classes:  # no prediction equals the negative label of an ignored position
        undecided &= (first >= 0) & (second >= 0)
    return undecided
