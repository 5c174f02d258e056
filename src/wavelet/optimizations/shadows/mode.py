"""The dispatch mode that follows made-up values through an evaluation's forward.

In training, a gradient that reaches the made-up values at the padding shows that the loss has read them. An evaluation
has no backward, so it follows those values forwards:

1. A tensor with made-up values gets a *shadow*, which has a mark for each entry; see `marks`. Views share their shadow
   as they share their memory.
2. An operator that takes such a tensor gives its results the marks that `rules` finds.
3. The padding counts as read if a made-up value reaches Python, a shape, an operator without a rule, or a tensor that
   outlives the forward.
4. The one exception to rule 3 is a tensor whose made-up values are those of ignored padding, each in its own place; see
   `ignored`. An array or a list has no such exception, since nothing shows what the function computes from it.

For example, ``(hidden * mask).sum(1)`` multiplies each made-up value by a known zero, so the product has no shadow. In
contrast, ``hidden.mean(1)`` has a shadow, as has all that is computed from it, and the batch is repeated with its
padding. Packed rows hold no made-up values, so most operators of a transformer need no rule.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, UntypedStorage

from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.tensors import EagerDispatchMode, base_of, has_storage, is_plain_memory
from wavelet._utils.blame import delegate
from wavelet.batch.layouts import Layout
from wavelet.optimizations.shadows.calls import MarkedCall, tensors_among
from wavelet.optimizations.shadows.ignored import IgnoredPositions
from wavelet.optimizations.shadows.marks import DTYPE, KNOWN, has_made_up, marks_of_tokens, uniform, with_dims
from wavelet.optimizations.shadows.rules import gives_indexes, marks_after, marks_after_attention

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
_UNDECLARED_VIEWS = frozenset({"_unsafe_view", "unsafe_split", "unsafe_split_with_sizes"})
"""Their results share the memory of their argument, although their schemas do not say so."""
_INDEX_TYPES = (torch.int32, torch.int64)


@dataclass
class _Shadow:
    """The marks of a storage that holds made-up values.

    Args:
        marks: A mark for each element of the storage.
        whole: The marks in the shape of the tensor for which the storage was made.
        layouts: The layouts whose made-up values have reached the storage.
        holds_indexes: Whether all made-up values are indexes, such as predicted classes.
        views: The views that the forward has taken. One that outlives it is a result, with a shape of its own.
    """

    marks: Tensor
    element_size: int
    whole: Tensor
    layouts: set[Layout] = field(default_factory=set)
    holds_indexes: bool = True
    views: list[weakref.ref[Tensor]] = field(default_factory=list)

    @classmethod
    def of(cls, tensor: Tensor) -> _Shadow:
        """Return a shadow for a tensor's storage, in which all entries are known."""
        element_size = tensor.element_size()
        marks = torch.zeros(tensor.untyped_storage().nbytes() // element_size, dtype=DTYPE, device="cpu")
        base = base_of(tensor)
        owner = tensor if base is None or base.element_size() != element_size else base
        return cls(marks, element_size, _view_like(owner, marks) if owner.numel() == len(marks) else marks)

    def fits(self, tensor: Tensor) -> bool:
        """Whether there is a mark for each entry. There is not after a resize, or for a view with another dtype."""
        has_same_size = tensor.untyped_storage().nbytes() // self.element_size == len(self.marks)
        return has_same_size and tensor.element_size() == self.element_size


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
        if self._is_paused or not self._shadows:
            return delegate(func, *args, **kwargs)
        with without_modes():
            name = func.overloadpacket.__name__
            if name in _TAKE_ONLY_SHAPE or not self._layouts_in((*args, *kwargs.values())):
                return delegate(func, *args, **kwargs)
            if func.is_view or name in _UNDECLARED_VIEWS or torch.Tag.inplace_view in func.tags:
                return self._run_view(func, args, kwargs)
            return self._run_operator(func, args, kwargs)

    def add(self, dense: Tensor, layout: Layout) -> None:
        """Give a shadow to a tensor of shape (samples, tokens, ...) whose skipped tokens hold made-up values."""
        with self._paused():
            marks = with_dims(marks_of_tokens(layout), dense.dim())
            if (earlier := self._marks_of(dense)) is not None:  # attention's output may have read made-up keys
                marks = torch.where(marks == KNOWN, earlier, marks)
            self._mark(dense, marks, {layout})

    def has_any(self, arguments: Sequence[Any]) -> bool:
        """Whether any tensor among some arguments has a shadow."""
        if not self._shadows:
            return False
        with without_modes():
            return bool(self._layouts_in(arguments))

    def run_attention(self, kernel: Callable[..., Tensor], *heads: Tensor) -> Tensor:
        """Apply rule 2 to our attention kernel, which reads a query, a key and a value without an operator."""
        with self._paused():
            output = kernel(*heads)
            if layouts := self._layouts_in(heads):
                marks = [self._marks_of(tensor) for tensor in heads]
                known = [uniform(KNOWN).expand(tensor.shape) for tensor in heads]
                filled = [blank if found is None else found for found, blank in zip(marks, known, strict=True)]
                self._mark(output, marks_after_attention(kernel, list(heads), filled), layouts)
        return output

    def arbitrary_entries(self, result: Tensor) -> Tensor | None:
        """Return which entries of a result are made up, if rule 4 allows all of them; otherwise None."""
        with self._paused():
            marks = self._marks_of(result)
            if marks is None or not self._ignored.cover(marks, self._layouts_in([result])):
                return None
            return marks != KNOWN

    def verify_export(self, tensor: Tensor) -> None:
        """Apply rule 3 to a tensor that is passed to one of `EXPORTS`."""
        with self._paused():
            if self._marks_of(tensor) is not None:
                self._note_read(self._layouts_in([tensor]))

    def verify_survivors(self) -> None:
        """Apply rule 3 after the forward to the tensors that it has returned, or has kept anywhere."""
        if self._layouts_of_survivors():
            gc.collect()  # a reference cycle may be all that holds them
            self._note_read(self._layouts_of_survivors())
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

    def _run_view(self, func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        result = delegate(func, *args, **kwargs)
        for view in tensors_among(result):
            if (shadow := self._find(view)) is not None:
                shadow.views.append(weakref.ref(view))
        return result

    def _run_operator(self, func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        call = MarkedCall(func, args, kwargs, self._marks_of, self._holds_indexes)
        layouts = self._layouts_in([tensor for tensor, _ in call.marked])
        marks = marks_after(call) if call.marked else uniform(KNOWN)  # first, since the call may write to its inputs
        are_indexes = gives_indexes(call)
        result = delegate(func, *args, **kwargs)
        outputs = result if isinstance(result, tuple) else (result,)
        reaches_python = not all(output is None or isinstance(output, Tensor) for output in outputs)
        if marks is None or reaches_python:
            self._note_read(layouts)
            return result
        for place, output in enumerate(outputs if call.marked else call.written):
            if output is not None:
                self._mark(output, marks[place] if isinstance(marks, tuple) else marks, layouts, are_indexes)
        return result

    def _mark(self, tensor: Tensor, marks: Tensor, layouts: set[Layout], are_indexes: bool = False) -> None:
        """Replace the marks of a tensor's entries, whose made-up values come from these layouts."""
        shadow = self._find(tensor)
        is_made_up = has_made_up(marks) and tensor.numel() > 0
        if shadow is None and not is_made_up:
            return
        if not is_plain_memory(tensor) or (shadow is not None and not shadow.fits(tensor)):
            self._note_read(layouts | self._layouts_in([tensor]))
            return
        if shadow is None:
            shadow = self._shadows[tensor.untyped_storage()] = _Shadow.of(tensor)
        is_own = marks.untyped_storage() is shadow.marks.untyped_storage()
        _view_like(tensor, shadow.marks).copy_(marks.clone() if is_own else marks)
        if is_made_up:
            shadow.layouts |= layouts
            shadow.holds_indexes &= are_indexes and tensor.dtype in _INDEX_TYPES
        elif not has_made_up(shadow.marks):
            del self._shadows[tensor.untyped_storage()]

    def _marks_of(self, tensor: Tensor) -> Tensor | None:
        """Return the marks of a tensor's entries, or None if all are known."""
        shadow = self._find(tensor)
        if shadow is None:
            return None
        if not shadow.fits(tensor):
            self._note_read(shadow.layouts)
            return None
        marks = _view_like(tensor, shadow.marks)
        return marks if has_made_up(marks) else None

    def _holds_indexes(self, tensor: Tensor) -> bool:
        shadow = self._find(tensor)
        return shadow is not None and shadow.holds_indexes

    def _find(self, value: Tensor) -> _Shadow | None:
        has_memory = value.layout == torch.strided and has_storage(value)
        return self._shadows.get(value.untyped_storage()) if has_memory else None

    def _layouts_in(self, arguments: Sequence[Any]) -> set[Layout]:
        shadows = map(self._find, tensors_among(arguments))
        return {layout for shadow in shadows if shadow is not None for layout in shadow.layouts}

    def _layouts_of_survivors(self) -> set[Layout]:
        layouts: set[Layout] = set()
        with self._paused():
            for shadow in list(self._shadows.values()):
                views = [view for reference in shadow.views if (view := reference()) is not None]
                results = [shadow.whole, *(marks for view in views if (marks := self._marks_of(view)) is not None)]
                distinct = {_geometry_of(marks): marks for marks in results}
                if not all(self._ignored.cover(marks, shadow.layouts) for marks in distinct.values()):
                    layouts |= shadow.layouts
        return layouts

    def _note_read(self, layouts: Collection[Layout]) -> None:
        for name in sorted({layout.name for layout in layouts}):
            self._on_read(name)


def _view_like(tensor: Tensor, marks: Tensor) -> Tensor:
    """Return the view of a shadow's marks that a tensor is of its storage."""
    return marks.as_strided(*_geometry_of(tensor))


def _geometry_of(tensor: Tensor) -> tuple[torch.Size, tuple[int, ...], int]:
    return tensor.shape, tensor.stride(), int(tensor.storage_offset())
