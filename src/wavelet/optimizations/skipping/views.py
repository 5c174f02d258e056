"""Translates a view of a padded tensor into a view of its packed rows. That depends only on shapes, and is cached.

There is no translation unless it is sure that the view leaves every token's features with that token.

For example, on keys of shape (2, 4, 5, 8) with the positions in dimension 2, ``keys[..., :4]`` becomes
``rows[:, :, :4]``. ``keys[:, :, 1:]`` leaves out positions, and has no translation.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from torch import Tensor

from wavelet.optimizations.skipping.arguments import is_full_slice, operators_named
from wavelet.optimizations.skipping.postponed import MAX_REMEMBERED, Postponed, TensorType, shape_after


class TokenForm(NamedTuple):
    """The shape of a tensor with the samples first, the dimension of its positions, and the type of its packed rows."""

    shape: tuple[int, ...]
    position_dim: int
    row_type: TensorType

    @classmethod
    def of(cls, grid: Sequence[int], position_dim: int, row_type: TensorType) -> TokenForm:
        """Make a form, given the numbers of samples and of positions."""
        num_samples, num_positions = grid
        _, *features = row_type.shape
        features.insert(position_dim - 1, num_positions)
        return cls((num_samples, *features), position_dim, row_type)

    @property
    def grid(self) -> tuple[int, int]:
        """The numbers of samples and of positions."""
        return self.shape[0], self.shape[self.position_dim]

    @property
    def dtype(self) -> Any:
        """The tensor's dtype. With a dtype and a shape, a form can stand for the tensor in `shape_after`."""
        return self.row_type.dtype

    def has_dim(self, dim: Any) -> bool:
        """Whether a value names one of the tensor's dimensions."""
        return type(dim) is int and -len(self.shape) <= dim < len(self.shape)

    def packed_dim(self, dim: Any) -> int | None:
        """Map a dimension of the tensor to a dimension of its packed rows; None for the samples and the positions."""
        if not self.has_dim(dim):
            return None
        index: int = dim % len(self.shape)
        if index in (0, self.position_dim):
            return None
        return index if index < self.position_dim else index - 1


class View(NamedTuple):
    """The call on packed rows, which is None if they stay as they are, and the form of each result."""

    on_rows: Postponed | None
    results: TokenForm | list[TokenForm]


_Translation = tuple[int, Any, tuple[Any, ...]]
"""Where the result has its positions, a function of the rows or None, and its further arguments."""


def translate_view(func: Any, form: TokenForm, options: Sequence[Any], named: dict[str, Any]) -> View | None:
    """Translate ``func(tensor, *options, **named)`` for a tensor of this ``form``. ``func`` is one of `VIEWS`."""
    if func is Tensor.__getitem__:
        (index,) = options
        options = [_Slice(item.start, item.stop, item.step) if type(item) is slice else item for item in _items(index)]
    try:
        return _translate(func, form, *options, **named)
    except TypeError:  # an argument such as a list cannot be a cache key
        return _translate.__wrapped__(func, form, *options, **named)


def features_of(shape: Sequence[int], position_dim: int) -> tuple[int, ...]:
    """Return a shape without the dimensions of the samples and the positions."""
    return (*shape[1:position_dim], *shape[position_dim + 1 :])


class _Slice(NamedTuple):
    """A slice that can be a cache key. Python's own is not hashable before 3.12."""

    start: Any
    stop: Any
    step: Any


@lru_cache(maxsize=MAX_REMEMBERED, typed=True)
def _translate(func: Any, form: TokenForm, /, *options: Any, **named: Any) -> View | None:
    translation = VIEWS[func](form, func, options, named)
    if translation is None:
        return None
    position_dim, row_function, arguments = translation
    if row_function is None:
        return View(None, TokenForm.of(form.grid, position_dim, form.row_type))
    on_rows = Postponed(row_function, (None, *arguments), {}, (0,))
    found = on_rows.result_type([form.row_type], None)
    if type(found) is TensorType:
        return View(on_rows, TokenForm.of(form.grid, position_dim, found))
    return View(on_rows, [TokenForm.of(form.grid, position_dim, row_type) for row_type in found])


def _reshape(form: TokenForm, func: Any, options: Any, named: Any) -> _Translation | None:
    """Handle a view that regroups the dimensions before the positions, and those behind them."""
    shape = shape_after(func, (form, *options), named)
    num_samples, num_positions = form.grid
    if not shape or shape[0] != num_samples or 0 in shape:
        return None
    before = math.prod(form.shape[1 : form.position_dim])
    for dim in range(1, len(shape)):
        if shape[dim] == num_positions and math.prod(shape[1:dim]) == before:
            return dim, Tensor.reshape, (-1, *features_of(shape, dim))
    return None


def _expand(form: TokenForm, func: Any, options: Any, named: Any) -> _Translation | None:
    shape = shape_after(func, (form, *options), named)
    if not shape or len(shape) != len(form.shape) or (shape[0], shape[form.position_dim]) != form.grid:
        return None
    return form.position_dim, Tensor.expand, (-1, *features_of(shape, form.position_dim))


def _transpose(form: TokenForm, _func: Any, dims: Any, named: Any) -> _Translation | None:
    if named or len(dims) != 2 or not all(map(form.has_dim, dims)):
        return None
    order = list(range(len(form.shape)))
    first, second = dims
    order[first], order[second] = order[second], order[first]
    return _reorder(form, order)


def _permute(form: TokenForm, _func: Any, dims: Any, named: Any) -> _Translation | None:
    if len(dims) == 1 and isinstance(dims[0], (tuple, list)):
        (dims,) = dims
    if named or not all(map(form.has_dim, dims)):
        return None
    order = [dim % len(form.shape) for dim in dims]
    return _reorder(form, order) if sorted(order) == list(range(len(form.shape))) else None


def _reorder(form: TokenForm, order: list[int]) -> _Translation | None:
    if order[0] != 0:
        return None
    position_dim = order.index(form.position_dim)
    feature_order = features_of(order, position_dim)
    if list(feature_order) == sorted(feature_order):
        return position_dim, None, ()
    return position_dim, Tensor.permute, (0, *map(form.packed_dim, feature_order))


def _index(form: TokenForm, _func: Any, given: Any, _named: Any) -> _Translation | None:
    """Handle numbers, slices and new dimensions, if they keep all samples and positions."""
    if not all(map(_is_basic_index, given)) or given.count(Ellipsis) > 1:
        return None
    items = [slice(*item) if type(item) is _Slice else item for item in given]
    if Ellipsis not in items:
        items.append(Ellipsis)
    num_omitted = len(form.shape) - (len(items) - 1 - items.count(None))
    if num_omitted < 0:
        return None
    ellipsis = items.index(Ellipsis)
    items[ellipsis : ellipsis + 1] = [slice(None)] * num_omitted

    positions = [place for place, item in enumerate(items) if item is not None][form.position_dim]
    if not (is_full_slice(items[0]) and is_full_slice(items[positions])):
        return None
    position_dim = sum(type(item) is not int for item in items[:positions])
    del items[positions]
    return position_dim, Tensor.__getitem__, (tuple(items),)


def _items(index: Any) -> tuple[Any, ...]:
    return index if type(index) is tuple else (index,)


def _is_basic_index(item: Any) -> bool:
    if type(item) is _Slice:
        return all(bound is None or type(bound) is int for bound in item)
    return item is None or item is Ellipsis or type(item) is int


def _along_one_dim(form: TokenForm, func: Any, options: Any, named: Any) -> _Translation | None:
    """Handle ``split``, ``chunk`` and ``repeat_interleave``, which take their sizes and then a dimension."""
    if not options or named.keys() - {"dim"} or isinstance(options[0], Tensor):
        return None
    sizes, *rest = options
    dim = form.packed_dim(rest[0] if rest else named.get("dim"))
    return None if dim is None else (form.position_dim, func, (tuple(sizes) if type(sizes) is list else sizes, dim))


def _unbind(form: TokenForm, func: Any, options: Any, named: Any) -> _Translation | None:
    given = options[0] if options else named.get("dim", 0)
    dim = form.packed_dim(given)
    if dim is None:
        return None
    is_before_positions = given % len(form.shape) < form.position_dim
    return form.position_dim - is_before_positions, func, (dim,)


def _contiguous(form: TokenForm, _func: Any, _options: Any, named: Any) -> _Translation | None:
    return None if named else (form.position_dim, None, ())


VIEWS: dict[Any, Callable[[TokenForm, Any, Any, Any], _Translation | None]] = {
    **dict.fromkeys(operators_named("view", "reshape", "flatten", "unflatten", "unsqueeze", "squeeze"), _reshape),
    **dict.fromkeys(operators_named("transpose"), _transpose),
    **dict.fromkeys(operators_named("permute"), _permute),
    **dict.fromkeys(operators_named("split", "chunk", "repeat_interleave"), _along_one_dim),
    **dict.fromkeys(operators_named("unbind"), _unbind),
    Tensor.__getitem__: _index,
    Tensor.expand: _expand,
    Tensor.contiguous: _contiguous,
}
"""The operators that only move or repeat values, so that autocast does not concern them."""
SPLITS_FEATURES = frozenset(func for func, handler in VIEWS.items() if handler in (_reshape, _along_one_dim, _index))
"""The views that turn a `Deferred` tensor into an `Arranged` one, as when features are split into heads."""
