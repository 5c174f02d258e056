"""Tracks which tokens each tensor of one forward descends from, and whether it still has them in order.

1. An operator's result descends from its operands. It may hold values of skipped tokens wherever they went.
2. Only a tensor that also has a `TokenPlacement` has the padding of its tokens, so only there may a layer skip any.
3. Where two texts meet at the same positions, a token is padding only if it is so in both.
4. Rows that an index has taken from the tokens, as for an expert, are in order again once it has put them back.
5. A write that moves tokens takes the placement from all views of its target.

For example, 16 learned queries attend to a text of 16 tokens. Both have the shape (samples, 16, features), and so has
the result. The result has no placement, since attention leaves nothing of the keys' positions.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.utils.weak import WeakIdKeyDictionary

from wavelet._utils._torch.tensors import base_of, is_custom_operator, without_dispatch_modes
from wavelet.batch.layouts import Layout
from wavelet.model.writes import has_own_storage, written_by
from wavelet.optimizations.skipping.arguments import operators_named
from wavelet.optimizations.skipping.arranged import Arranged
from wavelet.optimizations.skipping.deferred import Deferred, Lazy, computed
from wavelet.optimizations.skipping.experts import RoutedLayout
from wavelet.optimizations.skipping.placement import (
    Operand,
    TokenPlacement,
    is_pointwise,
    keeps_entries_in_place,
    placement_after,
    placement_in,
    placement_of_rows,
)

_WITHOUT_VALUES = operators_named("empty_like", "new_empty")
"""These allocate a tensor for an extension to fill, so it descends from none of their argument's tokens."""
SPLITS = operators_named("split", "chunk", "tensor_split", "split_with_sizes", "unbind")
"""All results of these may keep a placement. Any other operator's later results, such as attention weights, do not."""
_LIKE_ANOTHER = operators_named("expand_as", "view_as", "reshape_as", "type_as", "to")
"""Only the first argument of these gives values."""
_BATCHED_PRODUCTS = operators_named("baddbmm")
"""Models call these with named factors too."""
_PUT_ROWS = operators_named("index_add", "index_add_", "index_copy", "index_copy_")
_PUT_ENTRIES = _PUT_ROWS | operators_named(
    *("__setitem__", "index_put", "index_put_", "scatter", "scatter_", "scatter_add", "scatter_add_"),
    *("masked_scatter", "masked_scatter_"),
)
"""These put their last tensor into a part of their first, or of a copy of that."""
_QUERY = 0
"""The number of the query among the operands of ``scaled_dot_product_attention``."""


class Descent(NamedTuple):
    """The tokens that a tensor descends from, and where it has them; None if that is not known.

    Args:
        layout: Says which of the tokens are real, padding or part of a shared prefix.
        placement: The distances between two samples and between two positions, in the row-major order of the tensor's
            entries.
    """

    layout: Layout
    placement: TokenPlacement | None


class Lineage:
    """The `Descent` of each tensor of one forward.

    Attributes:
        has_tokens: Whether any tensor has had a descent.
        has_overwritten: Whether any write has moved tokens.
        unions: For each pair of layouts that have met at the same positions, their joint layout (rule 3).
    """

    def __init__(self) -> None:
        self._descents: dict[int, tuple[weakref.ref[Tensor], Descent]] = {}  # of ordinary tensors, by their ids
        self._overwritten: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()
        self._taken_from = WeakIdKeyDictionary()  # the layout from which each index has taken rows (rule 4)
        self.has_tokens = False
        self.has_overwritten = False
        self.unions: dict[tuple[Layout, Layout], Layout] = {}

    def descent(self, value: Any) -> Descent | None:
        """Return the descent of a tensor; None if it has none, or for any other value."""
        if type(value) is Deferred or type(value) is Arranged:
            return self._of_lazy(value)
        entry = self._descents.get(id(value))
        if entry is None:
            return None
        reference, descent = entry
        return descent if reference() is value else None  # a new object may have the id of a freed tensor

    def layout(self, value: Any) -> Layout | None:
        """Return the tokens that a tensor descends from, wherever it has them."""
        if type(value) is Deferred:
            return value.source.layout
        descent = self.descent(value)
        return None if descent is None else descent.layout

    def layout_of_rows(self, value: Any) -> Layout | None:
        """Return a tensor's layout, but only if the tensor has a row of features for each token, in order."""
        if type(value) is Deferred and not self.has_overwritten:
            return value.source.layout
        descent = self.descent(value)
        if descent is None or descent.placement is None:
            return None
        layout, shape = descent.layout, value.shape
        has_rows = layout.fits(shape) and descent.placement == placement_of_rows(layout.grid, shape[-1])
        return layout if has_rows else None

    def layout_along(self, value: Any, position_dim: int) -> Layout | None:
        """Return a tensor's layout, but only if it has the samples first and the positions in ``position_dim``."""
        descent = self.descent(value)
        if descent is None or descent.placement is None:
            return None
        is_placed = descent.placement == placement_in(descent.layout.grid, value.shape, position_dim)
        return descent.layout if is_placed else None

    def has_tokens_at_padding(self, value: Any, layout: Layout) -> bool:
        """Whether a tensor holds another text, which has real tokens where a layout has padding."""
        descent = self.descent(value)
        return descent is not None and descent.placement is not None and layout.skips_tokens_of(descent.layout)

    def mark(self, result: Any, descent: Descent | None) -> Any:
        """Record the descent of a value if it is an ordinary tensor, and return that value."""
        if descent is not None and type(result) is Tensor:
            self._descents[id(result)] = weakref.ref(result), descent
            self.has_tokens = True
        return result

    def note_taken(self, index: Tensor, layout: Layout) -> None:
        """Record that an index has taken rows from the flattened tokens of a layout."""
        self._taken_from[index] = layout

    def is_overwritten(self, lazy: Lazy) -> bool:
        """Whether a write has moved the tokens of a lazy tensor, for which its packed rows then no longer stand."""
        is_computed = lazy.source.is_unpacked if isinstance(lazy, Deferred) else False
        if isinstance(lazy, Arranged):
            is_computed = not lazy.step.is_waiting
        return is_computed and lazy.value().untyped_storage() in self._overwritten

    def after(self, func: Any, args: Any, kwargs: dict[str, Any], output: Any) -> Descent | None:
        """Return the descent of one value that a call has returned."""
        if func in _BATCHED_PRODUCTS:
            args = (*args, *(kwargs[name] for name in ("batch1", "batch2") if name in kwargs))
        operands = self._operands_in(args[:1] if func in _LIKE_ANOTHER else args)
        if not operands or func in _WITHOUT_VALUES:
            return None
        first_number, first_tensor, first_descent = operands[0]
        if func is F.scaled_dot_product_attention and first_number != _QUERY:
            return None  # no skipped key may reach a real query, and these queries are all real
        if func is Tensor.copy_ and (descent := self._after_copying(args)) is not None:
            return descent
        if func in _PUT_ENTRIES and (descent := self._after_putting(func, args, kwargs)) is not None:
            return descent

        placed = _placed_in(output, func, args, kwargs, operands)
        if len(placed) == 1:
            return placed[0]
        if placed:
            return self._merged(func, placed)
        if is_custom_operator(func):
            return _through_unseen_code(first_tensor, first_descent, output)
        layouts = [descent.layout for _, _, descent in operands]
        return without_placement(max(layouts, key=_priority) if is_pointwise(func) else first_descent.layout)

    def follow_custom_function(self, operands: Sequence[tuple[Tensor, Descent]], result: Any) -> None:
        """Mark the results of an autograd function. They have a descent already if torch's operators have made them."""
        first_tensor, first_descent = operands[0]
        for output in result if type(result) in (list, tuple) else (result,):
            if type(output) is not Tensor:
                continue
            # Autograd returns a view in the place of an input that the function has returned.
            input_descent = next((descent for tensor, descent in operands if _is_same_view(tensor, output)), None)
            known = self.descent(output) or input_descent
            layout, placement = known or _through_unseen_code(first_tensor, first_descent, output)
            # The function's backward may treat each sample in a way of its own.
            self.mark(output, Descent(layout.unshared or layout, placement))

    def follow_write(self, func: Any, args: Any, kwargs: dict[str, Any], descent: Descent) -> None:
        """Update the descents after an in-place call (rule 5), given what `after` has returned for the call."""
        if "out" in kwargs or not self._keeps_tokens(func, args, kwargs, descent):
            for target in written_by(func, *computed((args, kwargs))):
                self._overwrite(target)
        elif func is Tensor.copy_:
            self._pass_to_base(computed(args[0]), descent)

    def _operands_in(self, args: Any) -> list[tuple[int, Tensor, Descent]]:
        """Return ``(number, tensor, descent)`` for each tensor that has a descent. `Operand` defines the number."""
        operands = []
        number = 0
        for arg in args:
            for item in arg if type(arg) in (list, tuple) else (arg,):
                if isinstance(item, Tensor) and (descent := self.descent(item)) is not None:
                    operands.append((number, item, descent))
                number += 1
        return operands

    def _after_copying(self, args: Any) -> Descent | None:
        """Return the descent of the target of ``copy_``; None if that has had other tokens than the source has."""
        if len(args) < 2 or (source_descent := self.descent(args[1])) is None or source_descent.placement is None:
            return None
        target, source = args[:2]
        is_alike = target.shape == source.shape and self.descent(target) in (None, source_descent)
        return source_descent if is_alike else None

    def _pass_to_base(self, target: Tensor, descent: Descent) -> None:
        """Mark a new tensor, of which a copy has filled some features, as if ``cat`` had made it."""
        base, (layout, placement) = base_of(target), descent
        if base is None or placement is None or self.descent(base) is not None:
            return
        if base.shape[:-1] == target.shape[:-1] and base.stride() == target.stride():
            operand = Operand((), {}, 0, target.dim(), base.dim())
            in_base = placement_after(torch.cat, operand, layout.grid, placement, target.shape, base.shape)
            self.mark(base, Descent(layout, in_base))

    def _keeps_tokens(self, func: Any, args: Any, kwargs: dict[str, Any], descent: Descent) -> bool:
        if func is Tensor.copy_:
            return self._after_copying(args) is not None
        if func in _PUT_ENTRIES:
            return self._after_putting(func, args, kwargs) is not None
        return keeps_entries_in_place(func) and descent.layout not in self.unions.values()

    def _after_putting(self, func: Any, args: Any, kwargs: dict[str, Any]) -> Descent | None:
        """Return the descent of the target of one of `_PUT_ENTRIES`; None if the call may have moved tokens."""
        if any(isinstance(option, Tensor) for option in kwargs.values()):
            return None
        target, *_ = args
        source = next((arg for arg in reversed(args[2:]) if isinstance(arg, Tensor)), None)
        target_descent, source_descent = self.descent(target), self.descent(source)
        # The features of an image descend from a table too, but only from one of positions.
        has_text = source_descent is not None and (
            source_descent.layout.is_of_batch or source_descent.layout.num_skipped > 0
        )
        if source is None or not has_text:
            return target_descent
        if func in _PUT_ROWS:
            return self._put_back(*args[:4])
        if func is not Tensor.__setitem__ or target_descent is None or (placement := target_descent.placement) is None:
            return None
        layout = target_descent.layout
        operand = Operand(args, {}, 0, target.dim(), source.dim())
        written = placement_after(Tensor.__getitem__, operand, layout.grid, placement, target.shape, source.shape)
        return target_descent if written is not None and source_descent == Descent(layout, written) else None

    def _put_back(self, target: Tensor, dim: int, index: Tensor, source: Tensor) -> Descent | None:
        """Return the descent of ``target`` if ``index`` puts rows back where it has taken them from (rule 4)."""
        layout = self._taken_from.get(index)
        if layout is None or dim != 0 or target.shape[:-1] != (layout.size,) or self.layout_of_rows(source) is layout:
            return None
        return Descent(layout.unshared or layout, placement_of_rows(layout.grid, target.size(-1)))

    def _overwrite(self, target: Tensor) -> None:
        storage = target.untyped_storage()
        descent = self.descent(target)
        is_placed = descent is not None and descent.placement is not None
        if storage in self._overwritten and not is_placed:  # a loop over experts writes to one tensor many times
            return
        self._overwritten.add(storage)
        self.has_overwritten = True
        for reference, (layout, placement) in list(self._descents.values()):
            tensor = reference()
            if placement is not None and tensor is not None and _is_in(tensor, storage):
                self.mark(tensor, without_placement(layout))

    def _of_lazy(self, lazy: Deferred | Arranged) -> Descent:
        if isinstance(lazy, Deferred):
            layout = lazy.source.layout
            placement: TokenPlacement | None = placement_of_rows(layout.grid, lazy.num_features)
        else:
            layout = lazy.token_layout
            placement = placement_in(layout.grid, lazy.form.shape, lazy.form.position_dim)
        if self.has_overwritten and self.is_overwritten(lazy):
            return without_placement(layout)
        return Descent(layout, placement)

    def _merged(self, func: Any, placed: Sequence[Descent]) -> Descent:
        """Choose among the operands whose tokens a result keeps, and join the layouts of texts that meet (rule 3)."""
        first = placed[0]
        if placed.count(first) == len(placed):
            return first
        # In the sum of the embeddings of words and of positions, the words count.
        layout, placement = max(placed, key=lambda descent: descent.layout.priority) if is_pointwise(func) else first
        for other in placed:
            if other.placement == placement and other.layout is not layout:
                layout = self._union(layout, other.layout)
        return Descent(layout, placement)

    def _union(self, layout: Layout, other: Layout) -> Layout:
        """Return the first layout, unless it would skip a real token of another text at the same positions."""
        if (layout, other) in self.unions:
            return self.unions[layout, other]
        with without_dispatch_modes():  # selective checkpointing would miss these operators when it recomputes
            if not layout.skips_tokens_of(other):
                return layout
            self.unions[layout, other] = layout.joined_with(other)
        return self.unions[layout, other]


def at_start(layout: Layout, tensor: Tensor) -> Descent:
    """Return the descent of a tensor that is known to begin with the dimensions of its tokens."""
    return Descent(layout, placement_in(layout.grid, tensor.shape))


def without_placement(layout: Layout) -> Descent:
    """Return the descent of a tensor that may have these tokens anywhere. An expert's layout reverts to its origin."""
    return Descent(layout.origin if isinstance(layout, RoutedLayout) else layout, None)


def _placed_in(
    output: Any, func: Any, args: Any, kwargs: dict[str, Any], operands: Sequence[tuple[int, Tensor, Descent]]
) -> list[Descent]:
    """Return where a call's output has the tokens of those among its numbered operands that it keeps in order."""
    placed: list[Descent] = []
    if type(output) is not Tensor or output.is_nested:
        return placed
    for number, tensor, (layout, placement) in operands:
        if placement is not None:
            shape, result_shape = tensor.shape, output.shape
            operand = Operand(args, kwargs, number, len(shape), len(result_shape))
            if new_placement := placement_after(func, operand, layout.grid, placement, shape, result_shape):
                placed.append(Descent(layout, new_placement))
    return placed


def _priority(layout: Layout) -> tuple[bool, int]:
    return layout.priority


def _through_unseen_code(tensor: Tensor, descent: Descent, output: Any) -> Descent:
    """Return the descent of what an extension has made of a tensor, such as a fused norm.

    Its shape suggests that the tokens have stayed, and only a gradient can show that the suggestion is wrong.
    """
    is_verifiable = type(output) is Tensor and output.requires_grad and not output.is_nested
    if descent.placement is not None and is_verifiable and output.shape == tensor.shape:
        return descent
    return without_placement(descent.layout)


def _is_same_view(tensor: Tensor, other: Tensor) -> bool:
    if not has_own_storage(other) or not _is_in(tensor, other.untyped_storage()):
        return False
    has_same_form = tensor.shape == other.shape and tensor.stride() == other.stride()
    return has_same_form and tensor.storage_offset() == other.storage_offset()


def _is_in(tensor: Tensor, storage: torch.UntypedStorage) -> bool:
    return has_own_storage(tensor) and tensor.untyped_storage() is storage
