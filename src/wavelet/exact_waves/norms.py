"""The norms of gradients, which the ranks know before the all-gather, since each measures its own shards.

Clipping must use the same bits on all ranks, or their weights would drift apart. So a rank that has already waited for
a gradient, perhaps to log it, measures it shard by shard as well.
"""

import math
from collections.abc import Iterable, Sequence
from contextlib import ExitStack

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from wavelet._utils._torch.clipping import replace_norms
from wavelet._utils._torch.patches import Patch
from wavelet.exact_waves.arrival import gradient_behind
from wavelet.exchange.transport.transfer import Peering

_cuts_of = WeakIdKeyDictionary()
"""For each live gradient that the waves have exchanged, the positions in its memory at which a shard begins."""


def shard_norms(values: Sequence[Tensor], cuts: Sequence[Sequence[int]], peering: Peering) -> Tensor:
    """Return a row for each rank and a column for each gradient, in which only this rank's norms are filled in."""
    rank = peering.group.rank()
    norms = torch.zeros(peering.group.size(), len(values), dtype=torch.float64, device="cpu")
    own = [_norm_of(_shards_of(gradient, places)[rank]) for gradient, places in zip(values, cuts, strict=True)]
    norms[rank] = norms.new_tensor(own)
    return norms


def joined(norms: Iterable[float]) -> float:
    """Return the norm of a gradient from those of its shards."""
    return math.sqrt(sum(norm * norm for norm in norms))


def as_tensor(norm: float, gradient: Tensor) -> Tensor:
    """Return a norm in the form that torch gives it."""
    return torch.tensor(norm, dtype=gradient.dtype.to_real(), device="cpu")


def remember_cuts(gradient: Tensor, cuts: Sequence[int]) -> None:
    """Let clipping measure a gradient by its shards, also after it has arrived."""
    _cuts_of[gradient] = cuts


def share_cuts(gradient: Tensor, copy: Tensor) -> None:
    """Let clipping measure a copy of a gradient by the same shards, as the ranks without such a copy do."""
    _cuts_of[copy] = _cuts_of[gradient]


def _shards_of(gradient: Tensor, cuts: Sequence[int]) -> Sequence[Tensor]:
    real = torch.view_as_real(gradient) if gradient.is_complex() else gradient
    if not real.is_contiguous():
        real = real.permute(sorted(range(real.dim()), key=real.stride, reverse=True))
    return real.reshape(-1).tensor_split(list(cuts))


def _norm_of(shard: Tensor) -> float:
    return float(torch.linalg.vector_norm(shard, dtype=torch.promote_types(shard.dtype, torch.float32)))


def _reduced(gradient: Tensor) -> Tensor:
    if (arriving := gradient_behind(gradient)) is not None and math.isfinite(arriving.norm):
        return as_tensor(arriving.norm, arriving.values)
    if gradient not in _cuts_of:
        return gradient
    return as_tensor(joined(map(_norm_of, _shards_of(gradient, _cuts_of[gradient]))), gradient)


def _install(stack: ExitStack) -> None:
    replace_norms(stack, _reduced)


NORMS_BY_SHARDS = Patch("norms", _install)
