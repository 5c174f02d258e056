"""Presents a batch as a list of samples from which microbatches are selected, and walks over its tensors."""

import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor

from wavelet.batch.samples import Part, Samples
from wavelet.devices.batches import Path, is_array_of_numbers, map_paths

SplitFunction = Callable[[Any], tuple[int, Callable[[list[int]], Any]]]
"""Given a batch, returns its number of samples and a function that makes a batch of the samples with given indexes."""


class CannotSplit(Exception):
    """A batch or a module's call cannot run as microbatches. The message is a clause that can follow "because"."""


class Rows(NamedTuple):
    """The samples of a batch.

    Args:
        select: Makes a batch of the samples with the given indexes.
        is_aligned: Whether sample i is row i of every tensor.
    """

    batch: Any
    size: int
    select: Callable[[list[int]], Any]
    is_aligned: bool

    @classmethod
    def of(cls, batch: Any, split: SplitFunction | None) -> Rows | str:
        """Find the samples, or say why they cannot be found.

        Raises:
            ValueError: ``split`` returned something other than a number and a function.
        """
        if split is not None:
            returned: Any = split(batch)
            is_pair = isinstance(returned, tuple) and len(returned) == 2
            if not (is_pair and isinstance(returned[0], int) and callable(returned[1])):
                raise ValueError(
                    f"split(batch) returned a {type(returned).__name__}. It must return the number of samples and a "
                    "function that makes a batch from a list of sample indexes."
                )
            return cls(batch, returned[0], returned[1], is_aligned=False)

        samples = Samples(shares_numbers=True)
        try:
            size = samples.find(batch)
        except ValueError as error:
            return f"the batch cannot be split, as {error} (pass split= to say how)"
        if size is None:
            return "the batch holds no samples that can be counted (pass split= to say how to split it)"

        def select(indexes: list[int]) -> Any:
            return samples.cut(Part(batch, len(indexes), indexes)).batch

        return cls(batch, size, select, is_aligned=True)

    def subset(self, indexes: Sequence[int], change: Callable[[Any], Any] = lambda batch: batch) -> Rows:
        """Return some of the samples as a batch of their own, with ``change`` applied to every selection."""

        def select(positions: list[int]) -> Any:
            return change(self.select([indexes[position] for position in positions]))

        return Rows(select(list(range(len(indexes)))), len(indexes), select, self.is_aligned)


def fields_of(batch: Any) -> dict[str, Tensor]:
    """Return the tensors of a batch by their paths, such as ``input_ids`` or ``0.mask``. Arrays count as tensors."""
    fields: dict[str, Tensor] = {}
    map_fields(batch, fields.setdefault)
    return fields


def map_fields(batch: Any, change: Callable[[str, Tensor], Tensor]) -> Any:
    """Return ``batch`` with ``change(path, tensor)`` in the place of each tensor. An array stays an array."""

    def change_leaf(path: Path, leaf: Any) -> Any:
        tensor = leaf if isinstance(leaf, Tensor) else _as_tensor(leaf)
        if tensor is None:
            return leaf
        changed = change(".".join(map(str, path)).lstrip("."), tensor)
        if changed is tensor:
            return leaf
        return changed if tensor is leaf else changed.numpy().astype(leaf.dtype, copy=False)

    return map_paths(batch, change_leaf)


def _as_tensor(value: Any) -> Tensor | None:
    """Return the values of a NumPy array of numbers, if possible without a copy; None for anything else."""
    if not is_array_of_numbers(value):
        return None
    # Torch computes little in unsigned types, and takes neither negative strides nor read-only memory.
    dtype = numpy.int64 if value.dtype.kind == "u" else value.dtype.newbyteorder("=")
    return torch.from_numpy(numpy.require(value, dtype, ("C", "W")))


def structure_of(batch: Any) -> int:
    """Return a checksum of what a batch consists of: its keys, dtypes, numbers of dimensions and shared flags."""
    return zlib.crc32(_outline(batch).encode())


def _outline(value: Any, *, in_list: bool = False) -> str:
    """Describe a value without what changes from batch to batch, such as sizes and the texts of single samples.

    ``in_list`` says that the value lies in a list which may have an entry for each sample.
    """
    if isinstance(value, Tensor):
        return f"{value.dtype}/{value.dim()}"
    if hasattr(value, "__dataclass_fields__") and not isinstance(value, Mapping):
        value = {name: getattr(value, name, None) for name in value.__dataclass_fields__}
    if isinstance(value, Mapping):
        return str(sorted(f"{key}={_outline(item, in_list=in_list)}" for key, item in value.items()))
    if isinstance(value, (list, tuple)):
        may_hold_fields = isinstance(value, tuple) and not in_list
        if may_hold_fields and any(isinstance(item, Tensor) for item in value):
            return str([_outline(item) for item in value])
        return str(sorted({_outline(item, in_list=True) for item in value}))  # its length may be the batch size
    # A flag may send the loss down another branch, so each of its values needs a check of its own.
    is_shared_flag = isinstance(value, (bool, str)) and not in_list
    return repr(value) if is_shared_flag else type(value).__name__
