"""Detects operators that couple samples or read trimmed padding, even where a check's values happen to agree.

A check runs the same forward on a few samples together (the whole) and on their microbatches (the parts). Comparing the
sizes that each operator has worked along shows what those dimensions hold:

1. A size that is proportional to the number of samples holds the samples. Sorting or reordering along it couples them,
   although a tie or a factor of zero may hide that for now.
2. A size that shrinks with trimming holds the sequence. Whether a strided window reaches beyond its end depends on the
   length, so a match on some lengths says nothing about others.
3. Comparing each sample with each other one looks for pairs, such as duplicates. The checked samples may have none,
   and microbatches would tear later ones apart.
4. A running count down a matrix whose rows grow with the samples gives tokens their places in the experts' queues.
   That couples them as soon as a queue is full.

For example, three samples and their parts of one and two sort vectors of 3, 1 and 2 rewards, which is rule 1. A router
takes the best of 8 experts in all three forwards, which is none of these.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

_WINDOW = "convolution or pooling"
_ALONG_ONE_DIM = ("sort", "topk", "kthvalue", "median", "nanmedian")
_ALONG_SOME_DIMS = ("flip", "roll")
_COMPARISONS = ("eq", "ne", "lt", "le", "gt", "ge")
_POOLS = ("avg_pool2d", "avg_pool3d", "max_pool1d", "max_pool2d", "max_pool2d_with_indices", "max_pool3d_with_indices")
_FUNCTION_NAMES = {
    "sort": ("sort", "argsort", "msort", "quantile", "nanquantile"),
    "flip": ("flip", "flipud", "fliplr"),
    **{name: (name,) for name in ("topk", "kthvalue", "median", "nanmedian", "roll", "randperm")},
    _WINDOW: tuple(f"{name}{dims}d" for name in ("conv", "avg_pool", "max_pool") for dims in (1, 2, 3)),
}
KIND_OF_FUNCTION: dict[Any, str] = {
    getattr(owner, name): kind
    for kind, names in _FUNCTION_NAMES.items()
    for name in names
    for owner in (torch, Tensor, F)
    if hasattr(owner, name)
}
"""The kind of operator behind each of these torch functions. A kind that no check has seen triggers a check."""


class _Extent(NamedTuple):
    """A dimension of the input of a convolution, pooling or padding, and whether the call strides or pads along it."""

    size: int
    is_strided: bool = False
    is_padded: bool = False


class Arrangements:
    """The operators of one forward that rank, reorder or slide a window.

    Attributes:
        kinds: The kinds of operator that were called, as named in `KIND_OF_FUNCTION`.
        reorderings: For each kind, the sizes along which floats were reordered or a permutation was drawn.
        windows: The dimensions of convolutions, poolings and explicit padding, in the order of their calls.
        pairings: The sizes of the comparisons of a column with an equally long row.
        queues: The number of rows of each integer matrix that got a ``cumsum`` along its first dimension.
    """

    def __init__(self) -> None:
        self.kinds: set[str] = set()
        self.reorderings: dict[str, list[int]] = defaultdict(list)
        self.windows: list[_Extent] = []
        self.pairings: set[int] = set()
        self.queues: list[int] = []

    def add(self, name: str, arguments: Mapping[str, Any]) -> None:
        """Note an ATen operator, given the arguments that differ from their defaults."""
        if name == "randperm":
            self.kinds.add(name)
            self.reorderings[name].append(arguments["n"])
        elif name in _ALONG_ONE_DIM or name in _ALONG_SOME_DIMS:
            self.kinds.add(name)
            if arguments["self"].is_floating_point():  # sorting by length or by expert is undone afterwards
                self.reorderings[name] += _reordered_sizes(name, arguments)
        elif name == "convolution" or name in _POOLS:
            self.kinds.add(_WINDOW)
            self.windows += _window_extents(name, arguments)
        elif name == "constant_pad_nd" and arguments["self"].is_floating_point():
            self.windows += _padded_extents(arguments["self"], arguments["pad"])
        elif name in _COMPARISONS and _are_column_and_row(arguments["self"], arguments["other"]):
            self.pairings.add(arguments["self"].numel())
        elif name == "cumsum" and counts_down_rows(arguments["self"], arguments["dim"]):
            self.queues.append(len(arguments["self"]))


def counts_down_rows(values: Tensor, dim: Any) -> bool:
    """Whether a ``cumsum`` runs along the first of several dimensions of integers, as over a router's choices."""
    return values.dim() > 1 and not values.is_floating_point() and dim in (0, -values.dim())


def reordering_of_samples(whole: Arrangements, parts: Sequence[Arrangements], samples: Sequence[int]) -> str:
    """Return the kind of an operator that breaks rule 1, 3 or 4, or an empty string.

    ``samples`` holds the number of samples in each part.
    """
    parts_have_pairing = (count in part.pairings for part, count in zip(parts, samples, strict=True) if count > 1)
    if sum(samples) in whole.pairings and all(parts_have_pairing):
        return "a pairwise comparison"
    if whole.queues and all(max(part.queues, default=0) < max(whole.queues) for part in parts):
        return "a running count"
    for kind, sizes in whole.reorderings.items():
        sizes_of_parts = [part.reorderings.get(kind, []) for part in parts]
        if any(len(part_sizes) != len(sizes) for part_sizes in sizes_of_parts):  # a loop over the samples
            continue
        for size, *part_sizes in zip(sizes, *sizes_of_parts, strict=True):
            pairs = zip(part_sizes, samples, strict=True)
            if size and all(part_size * sum(samples) == size * count for part_size, count in pairs):
                return kind
    return ""


def strides_over_padding(whole: Arrangements, trimmed: Arrangements) -> bool:
    """Whether a strided window reads beyond the end of a trimmed sequence (rule 2).

    Unpadded windows, as in wav2vec 2.0, never do.
    """
    reaches_beyond_end = False
    for extent, trimmed_extent in zip(whole.windows, trimmed.windows, strict=False):
        if extent.size != trimmed_extent.size:
            reaches_beyond_end |= extent.is_padded
            if extent.is_strided and reaches_beyond_end:
                return True
    return False


def _are_column_and_row(first: Tensor, second: Any) -> bool:
    if not isinstance(second, Tensor) or first.is_nested or second.is_nested:
        return False
    size = first.numel()
    return {tuple(first.shape), tuple(second.shape)} in ({(size, 1), (size,)}, {(size, 1), (1, size)})


def _reordered_sizes(name: str, arguments: Mapping[str, Any]) -> list[int]:
    values = arguments["self"]
    if name in _ALONG_SOME_DIMS:
        dims = arguments.get("dims")
    elif "median" in name and "dim" not in arguments:
        dims = None
    else:
        dims = [arguments.get("dim", -1)]
    return [values.size(dim) for dim in dims] if dims and values.dim() else [values.numel()]


def _window_extents(name: str, arguments: Mapping[str, Any]) -> Iterator[_Extent]:
    if name == "convolution":
        values, num_dims = arguments["input"], arguments["weight"].dim() - 2
        strides = [1] if arguments["transposed"] else arguments["stride"]  # a transposed one skips no position
    else:
        values, num_dims = arguments["self"], int(name.partition("pool")[2][0])
        strides = arguments.get("stride") or arguments["kernel_size"]
    paddings = arguments.get("padding") or [0]
    for dim, size in enumerate(values.shape[-num_dims:]):
        # A list of one number stands for all dimensions.
        is_padded = paddings[dim % len(paddings)] > 0 or bool(arguments.get("ceil_mode"))
        yield _Extent(size, is_strided=strides[dim % len(strides)] > 1, is_padded=is_padded)


def _padded_extents(values: Tensor, amounts: Sequence[int]) -> Iterator[_Extent]:
    """``amounts`` has a pair for each dimension, starting with the last."""
    for from_end, (before, after) in enumerate(zip(amounts[::2], amounts[1::2], strict=True)):
        yield _Extent(values.size(-1 - from_end), is_padded=before > 0 or after > 0)
