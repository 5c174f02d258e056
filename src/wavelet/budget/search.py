"""Searches for the interlock (the table of a forward's waits) that is fastest within a memory budget.

A `Chain` holds one batch's peak memory during each block of its forward (``rising``) and of its backward (``falling``).
A batch's *position* is the number of blocks that its backward has finished. The interlock has one *entry* for each
block, with the positions that the earlier batches must reach before a forward starts that block.
"""

from collections.abc import Sequence
from itertools import accumulate, product

from wavelet.budget.interlock import Chain, Interlock, in_order, passed_gates
from wavelet.budget.seconds import seconds_per_batch

MOST_WAVES = 3

Entry = tuple[int, ...]

GROUPS = 10
"""The number of groups into which blocks are merged for three waves, since searching many blocks takes minutes."""

WEIGHTS = (0.0, 0.25, 0.5, 0.75, 1.0)
"""The trade-offs that are tried with three waves, where a block can wait longer for either of two earlier batches."""


def check_waves(waves: int | str) -> None:
    """Raise a ValueError unless ``waves`` is ``"auto"`` or a number from 1 to 3, for which a plan can be made."""
    if waves != "auto" and (not isinstance(waves, int) or isinstance(waves, bool) or not 1 <= waves <= MOST_WAVES):
        raise ValueError(f"waves={waves!r} cannot be planned for: use 1 to {MOST_WAVES}, or 'auto'.")


def best_interlock(chain: Chain, num_waves: int, budget: int) -> Interlock:
    """Return the fastest interlock that never exceeds ``budget`` bytes. None of its entries can be lowered.

    With two waves, each block has a unique minimal position. The table of those is the fastest, since less waiting
    never slows a schedule down. With three waves there are several minimal tables, so a few are built for at most
    `GROUPS` groups of blocks, and simulated.

    Raises:
        ValueError: The budget is below what one batch alone needs.
    """
    if budget < chain.peak:
        raise ValueError(f"one batch alone needs {chain.peak:,} bytes, more than the {budget:,} allowed.")
    if num_waves == 1:
        return Interlock(((),) * chain.num_blocks)
    if num_waves == 2:
        return interlock_between(chain, chain, budget)
    sizes = _group_sizes(chain.num_blocks)
    search = _Search(_merged(chain, sizes), num_waves, budget)
    tables = {_spread(search.table(weight), sizes) for weight in WEIGHTS}
    return min(tables, key=lambda table: (seconds_per_batch(chain, table), table.entries))


def interlock_between(earlier: Chain, later: Chain, budget: int) -> Interlock:
    """Return the minimal waits of ``later`` for ``earlier`` that keep both within ``budget``. Each must fit alone."""
    still_held = list(accumulate(reversed(earlier.falling), max))[::-1]
    needed = accumulate((*later.rising[1:-1], later.peak), max)  # there is no gate after the last block's
    return Interlock(tuple((sum(held + need > budget for held in still_held),) for need in needed))


def _group_sizes(num_blocks: int) -> list[int]:
    """Return the number of blocks in each group, in forward order."""
    groups = min(num_blocks, GROUPS)
    return [num_blocks * (group + 1) // groups - num_blocks * group // groups for group in range(groups)]


def _merged(chain: Chain, sizes: Sequence[int]) -> Chain:
    """Merge consecutive blocks into groups of these ``sizes``, each with the highest peak among its blocks."""
    ends = list(accumulate(sizes))
    starts = [0, *ends[:-1]]
    last = chain.num_blocks
    rising = [max(chain.rising[start + 1 : end + 1]) for start, end in zip(starts, ends, strict=True)]
    falling = [
        max(chain.falling[last - end : last - start]) for start, end in reversed(list(zip(starts, ends, strict=True)))
    ]
    seconds = [0.0] * len(sizes)
    return Chain((0, *rising), (*falling, *chain.falling[last:]), tuple(seconds), tuple(seconds))


def _spread(table: Interlock, sizes: Sequence[int]) -> Interlock:
    """Expand a table of groups into a table of blocks. Waiting for a group means waiting for all its blocks."""
    positions = [0, *accumulate(reversed(sizes)), sum(sizes) + 1]
    entries = [tuple(positions[group] for group in entry) for entry in table.entries]
    return Interlock(tuple(entry for entry, size in zip(entries, sizes, strict=True) for _ in range(size)))


class _Search:
    def __init__(self, chain: Chain, num_waves: int, budget: int) -> None:
        self._chain, self._budget = chain, budget
        self._older = num_waves - 1
        self._done = chain.num_blocks + 1

    def table(self, weight: float) -> Interlock:
        """Return a table that fits and has no entry that can be lowered. ``weight`` chooses among minimal entries."""
        entries: list[Entry] = []
        freely = (0,) * self._older  # assuming no gates were passed overestimates the reachable states
        for block in range(1, self._chain.num_blocks + 1):
            floor = entries[-1] if entries else freely
            options = product(*(range(position, self._done + 1) for position in floor))
            is_last = block == self._chain.num_blocks
            entries.append(
                min(
                    (
                        entry
                        for entry in options
                        if self._forward_fits(block, entry, freely) and not (is_last and not self._backwards_fit(entry))
                    ),
                    key=lambda entry: (_weighted(entry, weight), entry),
                )
            )
        while self._lower(entries):
            pass
        return Interlock(tuple(entries))

    def _lower(self, entries: list[Entry]) -> bool:
        """Lower one entry within the budget, trying the last block first. Return False if none can be lowered."""
        for block in range(self._chain.num_blocks, 0, -1):
            floor = entries[block - 2] if block > 1 else (0,) * self._older
            for back in range(self._older):
                if entries[block - 1][back] > floor[back]:
                    entry = tuple(p - (index == back) for index, p in enumerate(entries[block - 1]))
                    if self._may_replace(entries, block, entry):
                        entries[block - 1] = entry
                        return True
        return False

    def _may_replace(self, entries: list[Entry], block: int, entry: Entry) -> bool:
        if block < self._chain.num_blocks:
            return self._forward_fits(block, entry, entries[-1])
        lowered = [*entries[:-1], entry]  # the last gate limits where the older batches can be
        return self._backwards_fit(entry) and all(
            self._forward_fits(number, gate, entry) for number, gate in enumerate(lowered, start=1)
        )

    def _forward_fits(self, block: int, entry: Entry, last: Entry) -> bool:
        """Whether a batch that runs ``block`` fits beside every older one that has reached ``entry`` or more."""
        room = self._budget - self._chain.rising[block]
        return all(
            sum(self._chain.falling[position] for position in positions) <= room
            for positions in product(*(range(position, self._done + 1) for position in entry))
            if in_order(positions, self._chain.num_blocks) and passed_gates(positions, last)
        )

    def _backwards_fit(self, last: Entry) -> bool:
        """Whether batches whose forwards are all done, each having passed the gate ``last``, fit together."""
        return all(
            sum(self._chain.falling[position] for position in positions) <= self._budget
            for positions in product(range(self._done + 1), *(range(position, self._done + 1) for position in last))
            if in_order(positions, self._chain.num_blocks) and passed_gates(positions, last)
        )


def _weighted(entry: Sequence[int], weight: float) -> float:
    """Return an entry's cost: the previous batch's position weighted by 1 − ``weight``, the others' by ``weight``."""
    return (1 - weight) * entry[0] + weight * sum(entry[1:])
