"""Packs gradients or weights into a few flat tensors, called buckets, so that they need few collectives."""

import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet._utils._torch import foreach

NUM_BUCKETS = 8
"""The number of buckets to aim for. With only one, nothing could be sent before the backward ends."""
NUM_BUCKETS_IN_HALVES = 16
"""The same for an all-reduce in two halves. Nothing hides the last bucket of its first half, which should be small.
But each bucket costs a few milliseconds for its messages and its optimizer step."""
BUCKET_BYTES = 25 * 2**20
"""The size at which a bucket of gradients or weights is closed."""
LEAST_BYTES = 2**18
"""The default minimum size of a bucket. Below it, starting a collective costs more than sending the data."""


@dataclass(frozen=True)
class Slot:
    """A parameter's index in ``model.parameters()``, and the range of elements that it occupies in its bucket."""

    index: int
    start: int
    end: int


@dataclass(frozen=True)
class Bucket:
    """The layout of one flat tensor: some parameters' gradients, then one flag each that is 1 if the gradient exists.

    The flags are summed with the gradients, so every rank learns which parameters have no gradient on any rank.
    """

    dtype: torch.dtype
    slots: tuple[Slot, ...]

    @property
    def num_elements(self) -> int:
        """The number of gradient elements, excluding the flags."""
        return self.slots[-1].end

    @property
    def numel(self) -> int:
        """The number of elements, including the flags."""
        return self.num_elements + len(self.slots)

    @property
    def nbytes(self) -> int:
        """The size in bytes, including the flags."""
        return self.numel * self.dtype.itemsize

    @cached_property
    def checksum(self) -> str:
        """A hash of the layout, which ties state that is kept between exchanges to this bucket."""
        return f"{zlib.crc32(repr(self).encode()):08x}"


class BucketLayout:
    """The assignment of parameters to buckets, and their offsets there.

    Args:
        order: The indices of the parameters that have gradients, in the order in which the backward computes them.
        most: The size in bytes at which a bucket is closed. It is lowered to give about ``fewest`` buckets.
        fewest: The minimum number of buckets to aim for. Use 1 if all buckets are sent at once.
    """

    def __init__(
        self, parameters: Sequence[Tensor], order: Sequence[int], most: int, fewest: int = NUM_BUCKETS
    ) -> None:
        self.order = tuple(order)
        total_bytes = sum(parameters[index].nbytes for index in order)
        bucket_bytes = min(most, max(total_bytes // fewest, LEAST_BYTES))
        self.buckets: list[Bucket] = []
        open_slots: dict[tuple[torch.dtype, bool], list[Slot]] = {}
        for index in order:
            parameter = parameters[index]
            dtype, numel = _real_dtype_and_numel(parameter)
            # Complex gradients get their own buckets, because each pair of reals must start at an even offset.
            slots = open_slots.setdefault((dtype, parameter.is_complex()), [])
            start = slots[-1].end if slots else 0
            slots.append(Slot(index, start, start + numel))
            if slots[-1].end * dtype.itemsize >= bucket_bytes:
                self.buckets.append(Bucket(dtype, tuple(open_slots.pop((dtype, parameter.is_complex())))))
        self.buckets += [Bucket(dtype, tuple(slots)) for (dtype, _), slots in open_slots.items()]
        self.places = _places(self.buckets)


class Parcel:
    """The buckets that hold the gradients of one exchange. A bucket is allocated only when it is packed.

    Args:
        layout: The assignment of gradients to buckets.
        parameters: The parameters of the wave that computes the gradients.
        factor: The factor by which gradients are multiplied as they are packed.
        first: A function of a bucket's index and layout. It returns an existing tensor to add the gradients to, or None
            to allocate a new one.
    """

    def __init__(
        self,
        layout: BucketLayout,
        parameters: Sequence[Tensor],
        factor: float,
        first: Callable[[int, Bucket], Tensor | None],
    ) -> None:
        self.layout, self.factor, self._first = layout, factor, first
        self._parameters = parameters
        self.flats: list[Tensor | None] = [None] * len(layout.buckets)
        self._absent: set[int] = set()

    def pack(self, number: int, gradients: Sequence[Tensor | None]) -> Tensor:
        """Copy ``gradients``, given in slot order, into bucket ``number`` and return it. None counts as zero."""
        bucket = self.layout.buckets[number]
        kept = self._first(number, bucket)
        flat = self._empty(bucket) if kept is None else kept
        views = self._views(flat, bucket, real=True)
        written = [view for view, gradient in zip(views, gradients, strict=True) if gradient is not None]
        given = [_as_real(gradient) for gradient in gradients if gradient is not None]
        flat[bucket.num_elements :] = 1
        if kept is not None and given:
            foreach.add_(written, given, alpha=self.factor)
        elif given and flat.is_cpu and self.factor != 1:  # in one pass over memory
            for target, source in zip(written, given, strict=True):
                torch.mul(source, self.factor, out=target)
        elif given:
            foreach.copy_(written, given)
            if self.factor != 1:
                flat[: bucket.num_elements].mul_(self.factor)
        for place, (view, gradient) in enumerate(zip(views, gradients, strict=True)):
            if gradient is None:
                if kept is None:
                    view.zero_()
                flat[bucket.num_elements + place] = 0
                self._absent.add(bucket.slots[place].index)
        self.flats[number] = flat
        return flat

    def gradients(self) -> list[Tensor | None]:
        """Return each parameter's gradient after the exchange, or None for a parameter that had none on any rank."""
        found: list[Tensor | None] = [None] * len(self._parameters)
        for flat, bucket in zip(self.flats, self.layout.buckets, strict=True):
            assert flat is not None
            for place, (slot, view) in enumerate(zip(bucket.slots, self._views(flat, bucket, real=False), strict=True)):
                # Reading a flag synchronizes with the GPU, so read it only if this rank has no gradient.
                if slot.index not in self._absent or flat[bucket.num_elements + place].item() != 0:
                    found[slot.index] = view
        return found

    def views(self, number: int, flat: Tensor) -> list[Tensor]:
        """Return views of the gradients of bucket ``number`` in ``flat``, each shaped like its parameter."""
        return self._views(flat, self.layout.buckets[number], real=False)

    def _empty(self, bucket: Bucket) -> Tensor:
        return torch.empty(bucket.numel, dtype=bucket.dtype, device=self._parameters[bucket.slots[0].index].device)

    def _views(self, flat: Tensor, bucket: Bucket, *, real: bool) -> list[Tensor]:
        """Return views of the bucket's gradients, with their parameters' strides where possible."""
        parts = flat[: bucket.num_elements].split([slot.end - slot.start for slot in bucket.slots])
        parameters = [self._parameters[slot.index] for slot in bucket.slots]
        return [view_like(parameter, part, real=real) for parameter, part in zip(parameters, parts, strict=True)]


def view_like(parameter: Tensor, part: Tensor, *, real: bool = False) -> Tensor:
    """View a part of a bucket with a parameter's shape and strides. ``real`` leaves complex numbers as pairs."""
    if parameter.is_complex():
        pairs = part.view(*parameter.shape, 2)
        return pairs if real else torch.view_as_complex(pairs)
    if parameter.is_contiguous() or _is_dense(parameter):  # even so, a dimension of size 1 may have any stride
        return part.as_strided(parameter.shape, parameter.stride(), part.storage_offset())
    return part.view(parameter.shape)


def _as_real(gradient: Tensor) -> Tensor:
    return torch.view_as_real(gradient.resolve_conj()) if gradient.is_complex() else gradient


def _places(buckets: Sequence[Bucket]) -> dict[int, tuple[int, int]]:
    """Map each parameter's index to the index of its bucket and of its slot in that bucket."""
    return {
        slot.index: (number, place) for number, bucket in enumerate(buckets) for place, slot in enumerate(bucket.slots)
    }


def _real_dtype_and_numel(parameter: Tensor) -> tuple[torch.dtype, int]:
    if parameter.is_complex():
        return parameter.dtype.to_real(), 2 * parameter.numel()
    return parameter.dtype, parameter.numel()


def _is_dense(parameter: Tensor) -> bool:
    """Whether the elements fill their memory without overlap, in whatever order."""
    return torch.empty_like(parameter, device="meta").stride() == parameter.stride()


class Piece(NamedTuple):
    """Rows ``start`` to ``start + num_rows`` of the parameter with index ``parameter``, or a whole scalar parameter."""

    parameter: int
    start: int
    num_rows: int

    def of(self, weights: Sequence[nn.Parameter]) -> Tensor:
        """Return this piece as a detached view into ``weights``."""
        weight = weights[self.parameter].detach()
        return weight.narrow(0, self.start, self.num_rows) if weight.dim() else weight


class Pieces(Sequence[Tensor]):
    """A lazy sequence of views of weight pieces, since only a few are needed at a time."""

    def __init__(self, pieces: Sequence[Piece], weights: Sequence[nn.Parameter]) -> None:
        self._pieces, self._weights = pieces, weights

    def __getitem__(self, number: Any) -> Any:
        return self._pieces[number].of(self._weights)

    def __len__(self) -> int:
        return len(self._pieces)


def cut(weights: Sequence[nn.Parameter], least_bytes: int) -> tuple[Piece, ...]:
    """Split all weights by rows into pieces of at least ``least_bytes``, in order. A smaller weight is one piece."""
    pieces = []
    for index, weight in enumerate(weights):
        num_rows = len(weight) if weight.dim() else 1
        row_bytes = max(1, weight.nbytes // max(1, num_rows))
        rows_per_piece = -(-least_bytes // row_bytes)
        starts = range(0, max(1, num_rows - rows_per_piece + 1), rows_per_piece)  # the last piece takes what is left
        for start in starts:
            end = num_rows if start == starts[-1] else start + rows_per_piece
            pieces.append(Piece(index, start, end - start))
    return tuple(pieces)
