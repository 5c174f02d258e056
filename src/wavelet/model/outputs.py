"""Flattens and compares the outputs that a loss function returns beside its loss, and drops their caches.

An integration postpones some calls that the user's loss makes, such as updates of metrics, until the batch is done. The
arguments of these *postponed calls* are returned among the outputs.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from wavelet.devices import map_tensors
from wavelet.devices.batches import leaves_seen_by

SHAPES = "shapes in "
"""Begins the name of an output that describes the arguments of a postponed call."""


def is_cache(value: Any) -> bool:
    """Whether an output is a model's cache for generation, such as its attention keys and values."""
    return any(base.__name__.endswith("Cache") for base in type(value).__mro__)


def without_caches(outputs: Mapping[str, Any]) -> dict[str, Any]:
    """Drop the caches, which training does not use and microbatches cannot put together. Nested caches become None."""

    def drop_cache(leaf: Any) -> Any:
        return None if is_cache(leaf) else leaf

    return {
        name: map_tensors(value, drop_cache, opens=lambda container: not is_cache(container))
        for name, value in outputs.items()
        if name != "past_key_values" and not is_cache(value)
    }


def is_same_output(found: Any, wanted: Any, tolerance: float) -> bool:
    """Whether two values of an output are equal up to rounding."""
    found_leaves = leaves_of(found, 0)
    wanted_leaves = leaves_of(wanted, 0)
    if len(found_leaves) != len(wanted_leaves):
        return False
    return all(is_close_leaf(*pair, tolerance) for pair in zip(found_leaves, wanted_leaves, strict=True))


def is_close_leaf(actual: Any, expected: Any, tolerance: float) -> bool:
    """Whether two leaves are equal, or within a relative tolerance if they are floats. Unknown types never are."""
    if isinstance(expected, (list, tuple)):
        if type(actual) is not type(expected) or len(actual) != len(expected):
            return False
        return all(is_close_leaf(*pair, tolerance) for pair in zip(actual, expected, strict=True))
    if isinstance(expected, float) and isinstance(actual, (int, float)):
        return abs(actual - expected) <= tolerance * abs(expected)
    if isinstance(expected, Tensor):
        return _is_close_tensor(actual, expected, tolerance)
    is_comparable = isinstance(expected, (int, str, bytes, type(None))) and type(actual) is type(expected)
    return is_comparable and actual == expected


def _is_close_tensor(actual: Any, expected: Tensor, tolerance: float) -> bool:
    if not isinstance(actual, Tensor) or actual.shape != expected.shape or actual.dtype != expected.dtype:
        return False
    if torch.equal(actual, expected):
        return True
    return expected.is_floating_point() and bool(torch.dist(actual, expected) <= tolerance * expected.norm())


def leaves_of(output: Any, num_samples: int) -> list[Any]:
    """Flatten an output. A list with an entry for each sample is one leaf, since its length differs between parts."""
    return leaves_seen_by(map_tensors, output, opens=lambda container: not _is_list_of_samples(container, num_samples))


def with_leaves(template: Any, num_samples: int, leaves: Iterator[Any]) -> Any:
    """Undo `leaves_of`: return the structure of ``template``, which has ``num_samples``, with other leaves."""
    return map_tensors(
        template, lambda _: next(leaves), opens=lambda container: not _is_list_of_samples(container, num_samples)
    )


def _is_list_of_samples(value: Any, num_samples: int) -> bool:
    """Whether a value is a list or a plain tuple with an entry for each sample."""
    if not isinstance(value, (list, tuple)) or hasattr(value, "_fields"):
        return False
    if not value or len(value) != num_samples:
        return False
    # Its length may be a coincidence, as with the hidden states of as many layers as there are samples.
    return not any(isinstance(item, Tensor) and item.dim() and len(item) == num_samples for item in value)
