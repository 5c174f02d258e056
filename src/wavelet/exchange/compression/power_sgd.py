"""Implements PowerSGD, which sends each gradient matrix as two vectors (Vogels, Karimireddy, Jaggi, NeurIPS 2019)."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy
import torch
from torch import Tensor

from wavelet._utils._torch import foreach
from wavelet.exchange.buckets import Bucket, BucketLayout
from wavelet.exchange.compression.gradients import Compression

START = 10
"""The number of exchanges before compression starts."""

SumOverRanks = Callable[[Tensor], Tensor]


class PowerSGD(Compression):
    """Rank-1 compression with error feedback and warm start.

    The arithmetic is that of torch's ``powerSGD_hook``. The hook itself starts collectives from callbacks, outside our
    fixed order, and reseeds the global generator while another wave may be drawing from it.
    """

    scales = False
    collectives = 2

    def __init__(self, num_ranks: int) -> None:
        self._num_ranks = num_ranks
        self._iteration = 0
        self._seeds = numpy.random.RandomState(0)
        self._errors: dict[str, Tensor] = {}  # by the bucket's number
        self._factors: dict[str, Tensor] = {}  # the last right factors Q, by the bucket's number
        self._checksums: list[str] | None = None  # identify the buckets of the errors and factors

    def reduce(
        self, layout: BucketLayout, flats: Sequence[Tensor], weights: Sequence[Tensor], summed: SumOverRanks
    ) -> None:
        """Replace each bucket by its approximate sum over the ranks, calling ``summed`` twice for each.

        Args:
            layout: Where each parameter's gradient lies in the buckets.
            flats: One flat tensor per bucket, with the gradients followed by flags that say which gradients exist.
            weights: The model's parameters, which give the gradients' shapes.
            summed: A blocking all-reduce, which sums a tensor in place and returns it.
        """
        checksums = [bucket.checksum for bucket in layout.buckets]
        if self._checksums not in (None, checksums):
            self._errors, self._factors = {}, {}
        self._checksums = checksums
        for number, (bucket, flat) in enumerate(zip(layout.buckets, flats, strict=True)):
            if self._iteration < START:
                summed(flat[: bucket.num_elements])
                summed(flat[bucket.num_elements :])
            else:
                self._reduce_bucket(str(number), bucket, flat, weights, summed)
        self._iteration += 1

    def _reduce_bucket(
        self, key: str, bucket: Bucket, flat: Tensor, weights: Sequence[Tensor], summed: SumOverRanks
    ) -> None:
        gradients, flags = flat[: bucket.num_elements], flat[bucket.num_elements :]
        if key in self._errors:
            gradients += self._errors.pop(key)
        error = gradients.clone()
        matrices, uncompressed = _partition(bucket, flat, weights)
        widths = [matrix.shape[1] for matrix in matrices]
        if key not in self._factors:
            generator = torch.Generator().manual_seed(int(self._seeds.randint(1_000_000_000)))
            self._factors[key] = flat.new_empty(sum(widths))
            for q in self._factors[key].split(widths):
                q.copy_(torch.randn(len(q), dtype=q.dtype, device="cpu", generator=generator))
        previous = self._factors[key].split(widths)
        ps = [matrix @ _normalized(q) for matrix, q in zip(matrices, previous, strict=True)]
        _sum_together([*uncompressed, *ps], summed)
        ps = [_normalized(p) for p in ps]
        qs = [p @ matrix for matrix, p in zip(matrices, ps, strict=True)]
        _sum_together([*qs, flags], summed)
        for matrix, p, q, kept in zip(matrices, ps, qs, previous, strict=True):
            torch.outer(p, q, out=matrix)
            # Power iteration would never recover from a zero or non-finite vector.
            kept.copy_(torch.where(q.isfinite().all() & q.any(), q, kept))
        self._errors[key] = error.sub_(gradients, alpha=1 / self._num_ranks).nan_to_num_(0.0, 0.0, 0.0)

    def resting_bytes(self, layout: BucketLayout, num_waves: int) -> int:
        # Factors are below half of their matrices. The temporaries count too, as profiling ends before START.
        sizes = [bucket.nbytes for bucket in layout.buckets]
        return sum(sizes) * 3 // 2 + 3 * max(sizes, default=0)

    def state_dict(self) -> dict[str, Any]:
        kind, keys, *rest = self._seeds.get_state(legacy=True)
        return {
            "iter": self._iteration,
            "rng": [kind, torch.from_numpy(numpy.asarray(keys).astype(numpy.int64)), *rest],
            "error_dict": dict(self._errors),
            "q_memory_dict": dict(self._factors),
            "checksums": self._checksums,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        kind, keys, *rest = state["rng"]
        self._seeds.set_state((kind, keys.cpu().numpy().astype(numpy.uint32), *rest))
        self._iteration, self._checksums = state["iter"], state.get("checksums")
        self._errors, self._factors = dict(state["error_dict"]), dict(state["q_memory_dict"])


def _partition(bucket: Bucket, flat: Tensor, weights: Sequence[Tensor]) -> tuple[list[Tensor], list[Tensor]]:
    """Return views of the matrices that compression more than halves, and of the other gradients."""
    matrices, others = [], []
    for slot in bucket.slots:
        part, weight = flat[slot.start : slot.end], weights[slot.index]
        rows = max(1, len(weight)) if weight.dim() else 1
        if 2 * (rows + len(part) // rows) < len(part):
            matrices.append(part.view(rows, -1))
        else:
            others.append(part)
    return matrices, others


def _normalized(vector: Tensor) -> Tensor:
    unit: Tensor = vector / vector.norm().clamp(min=torch.finfo(vector.dtype).tiny)
    return unit


def _sum_together(vectors: list[Tensor], summed: SumOverRanks) -> None:
    foreach.copy_(vectors, summed(torch.cat(vectors)).split([len(vector) for vector in vectors]))
