"""Finds the dimensions and lists along which a batch has its samples, and selects some of the samples.

1. A tensor or an array has its samples along its first dimension.
2. Strings, flags and None belong to all samples.
3. Mappings, dataclasses and named tuples hold fields, which must all have the same number of samples.
4. A list without tensors has an entry for each sample. A batch that is itself a list of tensors holds fields.
5. Any other list may hold either. The sizes decide, and where both readings fit, the earlier batches of that kind do.

For example, in ``{"ids": (8, 20), "views": [(8, 3), (8, 3)]}``, with tensors given by their shapes, the list could be
two samples or two fields of 8 samples. The ids have 8, so it holds fields. With 2 in the place of every 8, the first
batch would be refused.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor
from torch.nn.utils.rnn import PackedSequence

from wavelet.devices.batches import entries_of, map_tensors
from wavelet.devices.host import rows_of

_MAX_FIELDS = 8
"""The most tensors of one shape that a list is taken to have as fields. A longer one may be a list of samples."""
_MAX_ENCODINGS = 3
"""A batch that is a list of so few entries holds the encodings of pairs or triplets, rather than so few samples."""
_RUN = 4
"""`Samples.some` takes so many neighbours at a time, to keep samples together that belong together."""
_MIN_UNCOMMON = 10
"""The smallest count to which `Samples.some` rounds down. Below it, too few samples are left to drop any."""

_Layout = Any
"""Where a value has its samples: one of the four constants below, or for a container a tuple of its fields' layouts."""
_SHARED = None
_ALONG_ROWS = "cut"
_LIST_OF_SAMPLES = "cut, as a list"
_AMBIGUOUS = "cut or opened"

_Readings = dict[int | None, _Layout]
"""For each number of samples that a value may have, its layout. The number is None if it belongs to all samples."""


class Part(NamedTuple):
    """Some samples of a batch.

    Args:
        batch: A batch in the form that the loss function takes. Before `Samples.cut` it still holds all samples.
        samples: The number of samples in this part; None if unknown, which matters only where a batch is divided.
        numbers: The indexes of the samples in the larger batch; None for all samples.
        copies: The tensors that were made for this part, and so are not the data loader's.
    """

    batch: Any
    samples: int | None
    numbers: Sequence[int] | None = None
    copies: Sequence[Tensor] = ()


class Samples:
    """Finds and selects the samples of batches, and remembers the layout of each kind of batch.

    Args:
        shares_numbers: Whether scalars are shared by all samples too. Only a gradient check can make that safe.
    """

    def __init__(self, *, shares_numbers: bool = False) -> None:
        self._shares_numbers = shares_numbers
        self._layouts: dict[Any, _Layout] = {}  # by `_batch_kind`

    def share_out(self, batch: Any, count: int, *, least: int = 1) -> list[Part]:
        """Assign the samples to ``count`` parts, of which the first may have one more. Each still needs `cut`.

        The last parts are empty where the others would have fewer than ``least`` samples.

        Raises:
            ValueError: The samples cannot be found. The message says why.
        """
        if count == 1:
            return [Part(batch, self.count(batch))]
        num_samples = self.find(batch)
        if num_samples is None:
            raise ValueError("it holds no samples that can be counted")
        num_filled = min(count, num_samples // least)
        if num_filled > 1:
            parts = [Part(batch, len(indexes), indexes) for indexes in shared_out(num_samples, num_filled)]
        else:
            parts = [Part(batch, num_samples)]
        empty_parts = [Part(None, 0, ())] * (count - len(parts))
        return parts + empty_parts

    def cut(self, part: Part) -> Part:
        """Return the same part with a batch that holds only its own samples."""
        if part.numbers is None:
            return part
        copies: list[Tensor] = []
        batch = self._select(part.batch, part.numbers, copies)
        return part._replace(batch=batch, copies=copies)

    def divide(self, batch: Any, count: int) -> list[Part]:
        """Return the parts of `share_out`, each of them cut. Raises the same errors as `share_out`."""
        return list(map(self.cut, self.share_out(batch, count)))

    def some(self, batch: Any, most: int, *, uncommon: bool = True) -> Part:
        """Return at most ``most`` samples, from all over a batch that can be divided.

        They are taken in evenly spaced runs of four, since samples that belong together are either neighbours or as far
        apart as two views of a whole batch. With ``uncommon``, a large number is lowered to one of 10, 14, 18, …, which
        is rarely also a size in the model.
        """
        num_samples = self.find(batch)
        assert num_samples is not None
        spacing = _RUN * math.ceil(num_samples / most)
        chosen = [index for index in range(num_samples) if index % spacing < _RUN]
        if uncommon and len(chosen) >= _MIN_UNCOMMON:
            excess = (len(chosen) - _MIN_UNCOMMON) % _RUN
            chosen = chosen[: len(chosen) - excess]
        return Part(self._select(batch, chosen, []), len(chosen))

    def count(self, batch: Any) -> int | None:
        """Return the number of samples in a batch that need not be divided; None if that cannot be told."""
        try:
            return self.find(batch)
        except ValueError:
            return None

    def find(self, batch: Any) -> int | None:
        """Return the number of samples, or None without any. Raises a ValueError if the number is unclear."""
        kind = _batch_kind(batch)
        if self._shares_numbers:
            batch = map_tensors(batch, lambda value: None if _is_number(value) else value)
        readings = _readings(batch, self._layouts.get(kind), outermost=True)
        if self._shares_numbers and len(readings) > 1:
            may_hold_encodings = isinstance(batch, (tuple, list)) and len(batch) <= _MAX_ENCODINGS
            if may_hold_encodings:
                readings.pop(len(batch), None)

        num_samples, layout = next(iter(readings.items()))
        if len(readings) > 1 or _is_ambiguous(layout):
            raise ValueError("it has a list that may hold samples, or fields of all samples")
        self._layouts[kind] = layout
        return num_samples

    def _select(self, batch: Any, indexes: Sequence[int], copies: list[Tensor]) -> Any:
        """Return a batch of the samples with these indexes, and add the tensors made for it to ``copies``."""
        layout = self._layouts.get(_batch_kind(batch))
        sample_list_ids = set(_ids_of_sample_lists(batch, layout))
        chosen = list(indexes)

        def select(value: Any) -> Any:
            if isinstance(value, tuple):
                return tuple(value[index] for index in chosen)
            if isinstance(value, list):
                return [value[index] for index in chosen]
            if _is_number(value):
                return value
            if isinstance(value, Tensor):
                rows = rows_of(value, chosen)
                copies.append(rows)
                return rows
            if isinstance(value, numpy.ndarray):
                return value[chosen]
            return value

        return map_tensors(batch, select, opens=lambda container: id(container) not in sample_list_ids)


def shared_out(samples: int, count: int) -> list[list[int]]:
    """Deal the indexes of the samples to ``count`` parts: two neighbours to each in turn, and the last ones singly.

    So each part gets some of every class, whether a batch has its classes one after the other or in turn. Samples that
    belong together mostly stay together, whether they are neighbours or come in two halves of the batch.
    """
    num_dealt_in_pairs = samples - samples % (2 * count)
    parts: list[list[int]] = [[] for _ in range(count)]
    for index in range(samples):
        turn = index // 2 if index < num_dealt_in_pairs else index
        parts[turn % count].append(index)
    return parts


def _readings(value: Any, earlier_layout: _Layout, *, outermost: bool = False) -> _Readings:
    """Return each way to read a value as samples. If a list has several, the layout of an earlier batch decides.

    Raises:
        ValueError: The value cannot be read as samples.
    """
    if isinstance(value, (Tensor, numpy.ndarray)):
        return {_num_rows(value): _ALONG_ROWS}
    if value is None or isinstance(value, (bool, str, bytes)):
        return {None: _SHARED}
    fields = _fields(value)
    if fields is None:
        raise ValueError(f"it holds a {type(value).__name__}, which may belong to all of its samples together")

    has_named_fields = not isinstance(value, (list, tuple)) or hasattr(value, "_fields")
    if has_named_fields:
        return _readings_as_fields(fields, earlier_layout)
    if outermost and any(isinstance(item, (Tensor, numpy.ndarray)) for item in fields):
        if len(fields) > _MAX_FIELDS and len({item.shape for item in fields if isinstance(item, Tensor)}) == 1:
            raise ValueError(f"it is a list of {len(fields)} tensors of one shape, which may be fields or samples")
        return _readings_as_fields(fields, earlier_layout)
    if not _holds_tensors(value):
        return {len(value): _LIST_OF_SAMPLES}
    return _readings_of_list(value, fields, earlier_layout)


def _readings_of_list(items: Sequence[Any], fields: Sequence[Any], earlier_layout: _Layout) -> _Readings:
    """Return the readings of a list with tensors in it, whose ``items`` may be samples or the given ``fields``."""
    may_be_samples = len({_item_kind(item) for item in items}) == 1
    if may_be_samples and earlier_layout == _LIST_OF_SAMPLES:
        return {len(items): _LIST_OF_SAMPLES}
    try:
        readings = _readings_as_fields(fields, earlier_layout)
    except ValueError:
        if may_be_samples:
            return {len(items): _LIST_OF_SAMPLES}
        raise
    held_fields_earlier = isinstance(earlier_layout, tuple)
    if may_be_samples and not held_fields_earlier:
        readings[len(items)] = _AMBIGUOUS if len(items) in readings else _LIST_OF_SAMPLES
    return readings


def _readings_as_fields(fields: Sequence[Any], earlier_layout: _Layout) -> _Readings:
    """Return the readings in which all fields have the same number of samples, or belong to all of them."""
    has_same_fields = isinstance(earlier_layout, tuple) and len(earlier_layout) == len(fields)
    earlier_layouts = earlier_layout if has_same_fields else [None] * len(fields)
    readings_by_field = list(map(_readings, fields, earlier_layouts))
    with_samples = [readings for readings in readings_by_field if None not in readings]
    if not with_samples:
        return {None: tuple(readings[None] for readings in readings_by_field)}

    common_counts = [count for count in with_samples[0] if all(count in readings for readings in with_samples)]
    if not common_counts:
        counts = " and ".join(dict.fromkeys(str(max(readings)) for readings in with_samples))  # type: ignore[type-var]
        raise ValueError(f"its fields differ in how many samples they have ({counts})")
    return {count: tuple(readings.get(count, _SHARED) for readings in readings_by_field) for count in common_counts}


def _is_number(value: Any) -> bool:
    """Whether a value is a single number that is not trained."""
    if isinstance(value, Tensor):
        return value.ndim == 0 and not value.requires_grad
    return isinstance(value, (int, float, numpy.generic))


def _num_rows(value: Any) -> int:
    """Return the length of a tensor or an array. Raises a ValueError if its rows cannot be selected."""
    is_tensor = isinstance(value, Tensor)
    is_sparse_or_nested = is_tensor and (value.layout != torch.strided or value.is_nested)
    if value.ndim == 0 or is_sparse_or_nested:
        raise ValueError("it holds a number, or a tensor that is not cut by samples")
    if is_tensor and value.requires_grad:
        raise ValueError("it holds a tensor that requires a gradient, which each wave would write")
    return len(value)


def _item_kind(item: Any) -> Any:
    """Return a key that is equal for the samples of a list, and mostly differs between fields."""
    if isinstance(item, (Tensor, numpy.ndarray)):
        return item.dtype, item.ndim
    if isinstance(item, (list, tuple)) and item:
        return type(item), _item_kind(item[0])
    return type(item), None


def _holds_tensors(value: Any) -> bool:
    if isinstance(value, (Tensor, numpy.ndarray)):
        return True
    return any(map(_holds_tensors, _fields(value) or ()))


def _is_ambiguous(layout: _Layout) -> bool:
    """Whether a layout has a list anywhere that fits both as samples and as fields."""
    if isinstance(layout, tuple):
        return any(map(_is_ambiguous, layout))
    return bool(layout == _AMBIGUOUS)


def _ids_of_sample_lists(value: Any, layout: _Layout) -> Iterator[int]:
    """Yield the ``id`` of each list in a value that has an entry for each sample."""
    if isinstance(layout, tuple):
        for field, field_layout in zip(_fields(value) or (), layout, strict=True):
            yield from _ids_of_sample_lists(field, field_layout)
    elif layout == _LIST_OF_SAMPLES:
        yield id(value)


def _batch_kind(batch: Any) -> Any:
    """Return a key that batches of one kind share: their type and, for a mapping, its keys."""
    keys = batch if isinstance(batch, Mapping) else ()
    return type(batch), *keys


def _fields(value: Any) -> Sequence[Any] | None:
    """Return the entries of a container; None for anything else."""
    if isinstance(value, PackedSequence):  # it is a named tuple, but its rows are time steps of all samples
        return None
    entries = entries_of(value)
    return None if entries is None else list(entries.values())
