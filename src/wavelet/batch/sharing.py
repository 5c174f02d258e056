"""Keeps samples with a common prefix in one microbatch, where that prefix is computed once.

For example, two prompts of 100 tokens have eight completions of 20 each. Four microbatches that are sorted by length
may each compute both prompts, which makes 1,120 tokens. One microbatch for each prompt makes 520.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy
from numpy.typing import NDArray

from wavelet.batch import cost

Tokens = NDArray[numpy.int64]
"""Token ids of shape (samples, positions), which are negative at the padding."""


class Prefixes(NamedTuple):
    """The tokens of the field whose samples have common prefixes, and their lengths in all fields of token ids."""

    tokens: Tokens
    lengths: cost.Lengths


def in_order(tokens: Tokens) -> tuple[NDArray[numpy.int64], NDArray[numpy.int64]]:
    """Return the samples in lexicographic order, and how many positions each shares with the next in that order.

    In that order, no earlier sample shares a longer prefix with a sample than the one right before it.
    """
    order = numpy.lexsort(tokens.T[::-1])
    is_equal = tokens[order[1:]] == tokens[order[:-1]]
    return order, is_equal.cumprod(1).sum(1)  # equal tokens after a difference are not part of the prefix


def best_groups(
    by_length: list[list[int]],
    prefixes: Prefixes,
    lengths: cost.Lengths,
    overhead: float,
    *,
    overlaps: bool,
    padding: float,
) -> cost.Grouping:
    """Return the best of the grouping ``by_length`` and the groupings by prefix that have as many groups or fewer.

    A grouping lists the sample indexes of each microbatch.

    Args:
        lengths: The length of each sample in each group of tensors that can be trimmed.
        overhead: The fixed cost of one microbatch, in tokens.
        overlaps: Whether the microbatches run in two waves.
        padding: The cost of a token of padding, relative to a real token.
    """
    tokens, all_lengths = prefixes
    # The cost model counts only the fields that it can trim. Equal prompts have no padding, and so are not counted.
    scale = lengths.sum() / all_lengths.sum()

    def time_of(groups: list[list[int]]) -> float:
        work = 0.0
        for rows in groups:
            computed = all_lengths[rows].sum() - _num_shared(tokens[rows])
            work += padding * len(rows) * all_lengths[rows].max(0).sum() + (1 - padding) * computed
        return cost.time_of(scale * work, len(groups), overhead, overlaps=overlaps)

    order, _ = in_order(tokens)
    counts = [count for count in range(len(by_length), 0, -1) if count == 1 or count % 2 == 0 or not overlaps]
    by_prefix = [[sorted(rows.tolist()) for rows in numpy.array_split(order, count)] for count in counts]
    # Fewer microbatches must pay for their memory with speed.
    best = min([by_length, *by_prefix], key=lambda groups: time_of(groups) / cost.AS_FAST ** numpy.log2(len(groups)))
    return cost.Grouping(best, time_of(best))


def _num_shared(tokens: Tokens) -> int:
    order, common_lengths = in_order(tokens)
    is_common = numpy.arange(tokens.shape[1]) < common_lengths[:, None]
    return int((is_common & (tokens[order[1:]] >= 0)).sum())
