"""Provides a batch sampler that spreads samples of unequal cost evenly over the ranks."""

import heapq
import math
from collections.abc import Iterator, Sequence

import torch
from torch.utils.data import Sampler

from wavelet.batch.samples import shared_out
from wavelet.exchange.choice import check_whole
from wavelet.jobs.batches import num_ranks, own_rank


class BalancedBatches(Sampler[list[int]]):
    """A ``batch_sampler`` for ``DataLoader`` that gives all ranks about the same amount of work.

    Each update draws its samples in random order, without replacement within an epoch. The only difference from a
    random sampler is how an update's samples are assigned to batches: one batch may hold three long texts and another
    ten short ones. By default ``engine.step`` averages over all samples of an update, so the gradient is unchanged. The
    remainder of an epoch is dropped if it is too small to give each batch of an update a sample.

    The method follows Graham, "Bounds on Multiprocessing Timing Anomalies", 1969. DFLOP (An et al., SIGMOD 2026)
    balances microbatches in the same way.

    Args:
        costs: The cost of each sample of the dataset, in any unit, such as tokens, patches or seconds.
        batch_size: The average number of samples per batch.
        accumulate: The engine's ``accumulate``. Higher values leave less padding, since more samples are sorted by
            cost together.
        padded: Whether samples are padded to the longest of their batch. If so, a batch costs its size times its
            largest cost, and similar samples are grouped optimally. Otherwise a batch costs the sum of its samples, and
            the most expensive batch is within 4/3 of the optimum.
        seed: The shuffling seed, which must be the same on all ranks.

    Raises:
        ValueError: An argument is invalid.
    """

    def __init__(
        self, costs: Sequence[float], batch_size: int, *, accumulate: int = 1, padded: bool = False, seed: int = 0
    ) -> None:
        check_whole("batch_size", batch_size)
        check_whole("accumulate", accumulate)
        check_whole("seed", seed, least=0)
        self._costs = [float(cost) for cost in costs]
        for sample, cost in enumerate(self._costs):
            if not 0 < cost < math.inf:
                raise ValueError(f"costs[{sample}] is {cost}: give a number above 0 for each sample.")
        self._batch_size, self._accumulate = batch_size, accumulate
        self._divide, self._seed = _cut if padded else _deal, seed
        self.epoch = 0

    def set_epoch(self, epoch: int) -> None:
        """Select the order of the next epoch, as ``DistributedSampler.set_epoch`` does."""
        self.epoch = epoch

    def __len__(self) -> int:
        """Return the number of batches per rank and epoch.

        Raises:
            ValueError: There are not enough samples for one update.
        """
        return self._num_updates() * self._accumulate

    def __iter__(self) -> Iterator[list[int]]:
        order = torch.randperm(len(self._costs), generator=torch.Generator().manual_seed(self._seed + self.epoch))
        num_batches = num_ranks() * self._accumulate
        samples_by_update = order.split(self._batch_size * num_batches)
        for update, samples in enumerate(samples_by_update[: self._num_updates()]):
            costliest_first = sorted(samples.tolist(), key=self._costs.__getitem__, reverse=True)
            batches = self._divide([self._costs[sample] for sample in costliest_first], num_batches)
            first = own_rank() + update  # rotate which rank gets the costliest samples
            for number in range(first, first + num_batches, num_ranks()):
                yield _for_two_waves([costliest_first[place] for place in batches[number % num_batches]])

    def _num_updates(self) -> int:
        num_batches = num_ranks() * self._accumulate
        whole, rest = divmod(len(self._costs), self._batch_size * num_batches)
        if not whole and rest < num_batches:
            raise ValueError(
                f"there are {rest} samples for {num_batches} batches of an update: each needs at least one."
            )
        return whole + (rest >= num_batches)


def _deal(costs: Sequence[float], num_shares: int) -> list[list[int]]:
    """Assign each sample, costliest first, to the lightest share: at most 4/3 − 1/(3 · shares) times the optimum."""
    shares: list[list[int]] = [[] for _ in range(num_shares)]
    loads = [(0.0, number) for number in range(num_shares)]
    for place, cost in enumerate(costs):
        load, number = loads[0]
        shares[number].append(place)
        heapq.heapreplace(loads, (load + cost, number))
    return shares


def _cut(costs: Sequence[float], num_shares: int) -> list[list[int]]:
    """Cut descending costs into contiguous shares, minimizing the largest product of a share's size and top cost."""
    too_low, limit = 0.0, len(costs) * costs[0] * (1 + 1e-12)  # a margin for rounding errors
    while too_low < (middle := (too_low + limit) / 2) < limit:
        if _starts(costs, num_shares, middle) is None:
            too_low = middle
        else:
            limit = middle
    starts = _starts(costs, num_shares, limit)
    assert starts is not None
    return [list(range(start, end)) for start, end in zip(starts, [*starts[1:], len(costs)], strict=True)]


def _starts(costs: Sequence[float], num_shares: int, limit: float) -> list[int] | None:
    """Return the start indexes of non-empty shares that each cost at most ``limit``, or None if there are none."""
    starts, start = [], 0
    for num_later_shares in reversed(range(num_shares)):
        most = int(limit / costs[start])
        if not most:
            return None
        starts.append(start)
        start = min(start + most, len(costs) - num_later_shares)
    return starts if start == len(costs) else None


def _for_two_waves(costliest_first: list[int]) -> list[int]:
    """Reorder samples of descending cost so that the engine gives each of two waves about the same cost."""
    places = list(map(iter, shared_out(len(costliest_first), 2)))
    # Deal the samples to the two waves in snake order: A, B, B, A, and so on.
    turns = (1, 0, 0, 1) if len(costliest_first) % 4 == 3 else (0, 1, 1, 0)  # the larger wave gets cheaper samples
    order = [0] * len(costliest_first)
    for number, sample in enumerate(costliest_first):
        order[next(places[turns[number % 4]])] = sample
    return order
