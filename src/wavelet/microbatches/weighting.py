"""The candidate weightings: what a loss may be a mean over, and the share of each microbatch in that.

A weighting is named by a string, such as ``"entries of 'labels' other than -100"``. Checkpoints store these names.

Under `SAMPLES`, a microbatch counts as its number of samples. Under `REPORTED`, it counts as the ``"weight"`` that the
loss function has returned, or else as the number of targets of its cross-entropy. A microbatch's *share* is its count
divided by the whole batch's, and multiplies its loss.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy
import torch
from torch import Tensor

from wavelet.batch.padding import IGNORED
from wavelet.batch.rows import fields_of
from wavelet.devices.host import on_host
from wavelet.exchange.counts import REPORTED, SAMPLES
from wavelet.microbatches.microbatch import Microbatch, Result

SUM = "sum"
"""The weighting of a summed loss, under which every microbatch has the share 1."""

_AFTER_FIRST_COLUMN = " after the first column"
_MAX_FLOAT_DIMS = 2
"""Weights and masks have a value for each sample or token. Larger tensors are features, and slow to count."""
_MAX_INTEGER_DIMS = 3
"""Labels may have one dimension more, as those of pixels do."""
_SAME_SHARE = 1e-9
"""Shares that differ by less do so only through the rounding of float64."""


def count(batch: Any, samples: int, padding_ids: Sequence[int]) -> dict[str, float]:
    """Return a batch's count under each candidate weighting: its samples, labels, tokens and sample weights.

    Tokens are also counted without the first column, which a language model never predicts.

    ``padding_ids`` are the token ids that may mean padding. For each id, the entries other than that id are counted.
    """
    counts = {SAMPLES: float(samples)}
    for name, tensor in fields_of(batch).items():
        if not _is_countable(tensor):
            continue
        # NumPy gets copies, since a backward that reads memory which NumPy has seen cannot overlap a forward.
        if tensor.is_floating_point():
            values = on_host(tensor).detach().to(torch.float64, copy=True).numpy()
            counts[f"finite entries of {name!r}"] = float(numpy.isfinite(values).sum())
            summands = {f"the sum of {name!r}": numpy.abs(values)}
        else:
            values = on_host(tensor).to(torch.long, copy=True).numpy()
            fills = (IGNORED, -1, *padding_ids)
            summands = {f"entries of {name!r} other than {fill}": values != fill for fill in fills}
        for weighting, entries in summands.items():
            counts[weighting] = float(entries.sum())
            if entries.ndim == 2:
                counts[weighting + _AFTER_FIRST_COLUMN] = float(entries[:, 1:].sum())
    return counts


def _is_countable(tensor: Tensor) -> bool:
    """Whether a tensor may hold labels, tokens, a mask or weights."""
    if tensor.is_complex() or tensor.is_sparse:
        return False
    max_dims = _MAX_FLOAT_DIMS if tensor.is_floating_point() else _MAX_INTEGER_DIMS
    return 1 <= tensor.dim() <= max_dims


def empty_counts(microbatch: Microbatch) -> set[str]:
    """Return the weightings under which a microbatch counts for nothing, as one without any label does."""
    return {weighting for weighting, number in microbatch.counts.items() if not number}


def num_empty_counts_of_tokens(microbatch: Microbatch) -> int:
    """Return how many of the `empty_counts` are of tokens."""
    return sum(weighting.endswith(_AFTER_FIRST_COLUMN) for weighting in empty_counts(microbatch))


def known_shares(microbatches: Sequence[Microbatch]) -> dict[str, list[float]]:
    """Return each microbatch's share under every weighting that is known before the forwards."""
    counts = {
        weighting: [microbatch.counts.get(weighting) for microbatch in microbatches]
        for weighting in microbatches[0].counts
    }
    return {**_to_shares(counts), SUM: [1.0] * len(microbatches)}


def all_shares(results: Sequence[Result]) -> dict[str, list[float]]:
    """Return the shares under every weighting, in the order of preference, including those that only forwards tell."""
    by_reported_count = _to_shares({REPORTED: [result.reported for result in results]})
    return by_reported_count | known_shares([result.microbatch for result in results])


def do_agree(microbatches: Sequence[Microbatch], weightings: Sequence[str]) -> bool:
    """Whether all of ``weightings`` that are known before the forwards give the microbatches the same shares."""
    return bool(disagreement(microbatches, weightings).max() < _SAME_SHARE)


def disagreement(microbatches: Sequence[Microbatch], weightings: Sequence[str]) -> numpy.ndarray[Any, Any]:
    """Return for each microbatch how far apart its shares are under these ``weightings``."""
    shares = [found for name, found in known_shares(microbatches).items() if name in weightings]
    return numpy.asarray(numpy.ptp(shares or [[0.0] * len(microbatches)], axis=0))


def weighted(loss: Tensor, factor: float | Tensor) -> Tensor:
    """Multiply a loss in at least 32 bits, since a loss scale does not fit in 16."""
    if loss.element_size() <= 2:
        loss = loss.float()
    return loss * factor


def total_of(counts: Sequence[float | None]) -> float | None:
    """Return the sum of the microbatches' counts, or None if one is unknown."""
    if None in counts:
        return None
    return sum(count or 0.0 for count in counts)


def _to_shares(counts_by_weighting: Mapping[str, list[Any]]) -> dict[str, list[float]]:
    """Divide the counts by their total. A weighting is left out if a count is unknown or the total is unusable."""
    shares = {}
    for weighting, counts in counts_by_weighting.items():
        if None in counts:
            continue
        total = sum(counts)
        if 0 < total < numpy.inf:
            shares[weighting] = [count / total for count in counts]
    return shares
