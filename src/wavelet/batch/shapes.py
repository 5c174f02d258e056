"""Describes the size of a batch by the shapes of its tensors, and compares such sizes."""

import operator
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from wavelet.devices import tensors_in
from wavelet.devices.batches import is_array_of_numbers

Shapes = tuple[tuple[int, ...], ...]


def shapes_in(batch: Any) -> Shapes:
    """Return the shapes of the tensors in a batch, in a fixed order.

    A batch without token ids may be tokenized or padded by the loss. Its arrays and lists of texts then count too.
    """
    tensors = list(tensors_in(batch))
    shapes = tuple(tuple(tensor.shape) for tensor in tensors)
    has_ids = any(tensor.dim() > 1 and not tensor.is_floating_point() for tensor in tensors)
    return shapes if has_ids else (*shapes, *_other_shapes(batch))


def _other_shapes(value: Any) -> Iterator[tuple[int, ...]]:
    """Yield each array's shape, and (count, longest length) for each list of strings or of token id lists."""
    if is_array_of_numbers(value):
        yield value.shape
        return
    if isinstance(value, Mapping):
        items = list(value.values())
    elif isinstance(value, (list, tuple)):
        items = list(value)
        lengths = list(map(_text_length, items))
        if any(lengths):
            yield len(items), max(lengths)
            return
    else:
        items = [getattr(value, name, None) for name in getattr(value, "__dataclass_fields__", ())]
    for item in items:
        yield from _other_shapes(item)


def _text_length(sample: Any) -> int:
    """Return the bytes of a text, which bound its tokens, or the number of its token ids; 0 for anything else."""
    if isinstance(sample, str):
        return len(sample.encode(errors="replace"))
    is_ids = isinstance(sample, list) and bool(sample) and type(sample[0]) is int
    return len(sample) if is_ids else 0


def fits(shapes: Shapes, measured: Iterable[Shapes]) -> bool:
    """Return whether some measured batch is at least as large as ``shapes`` in every dimension."""
    return any(
        len(shapes) == len(others)
        and all(
            len(shape) == len(other) and all(map(operator.le, shape, other))
            for shape, other in zip(shapes, others, strict=True)
        )
        for others in measured
    )
