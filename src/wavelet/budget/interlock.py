"""The interlock, a table of how far earlier backwards must be before a forward starts a block, and its memory bound.

There are K waves and L blocks. A batch's *turn* is its gradient exchange and update. The *position* of a batch is 0
once its forward is done, i once its backward has left the last i blocks, L once its backward is done and L+1 once its
turn is done. Entry j of the table holds, for the start of block j of batch n, the positions that batches n−1, …, n−K+1
must have reached.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise, product


@dataclass(frozen=True)
class Chain:
    """The memory and time of one batch, block by block.

    Args:
        rising: The peak bytes during the forward of each block j, from 1 to L. Entry 0, before the forward, is 0.
        falling: The peak bytes from each position i until the next, where i, from 0 to L, counts the blocks that the
            backward has finished. Entry L+1 is 0, since the batch frees everything after its turn.
        forward_seconds: The duration of each block's forward, in forward order.
        backward_seconds: The duration of each block's backward, in forward order.
        update_seconds: The duration of the turn (exchange and update).

    Raises:
        ValueError: There is no block, the lengths do not match, or an entry is negative.
    """

    rising: tuple[int, ...]
    falling: tuple[int, ...]
    forward_seconds: tuple[float, ...]
    backward_seconds: tuple[float, ...]
    update_seconds: float = 0.0

    def __post_init__(self) -> None:
        lengths = [len(self.rising) - 1, len(self.falling) - 2, len(self.forward_seconds), len(self.backward_seconds)]
        if lengths[0] < 1 or len(set(lengths)) != 1:
            raise ValueError(f"a chain needs at least one block, and as many entries everywhere: {lengths}.")
        if self.rising[0] != 0 or self.falling[-1] != 0:
            raise ValueError("rising must start with 0, and falling must end with 0.")
        seconds = (*self.forward_seconds, *self.backward_seconds, self.update_seconds)
        if min(*self.rising, *self.falling, *seconds) < 0:
            raise ValueError("bytes and seconds cannot be negative.")

    @property
    def num_blocks(self) -> int:
        """The number of blocks, L."""
        return len(self.forward_seconds)

    @property
    def peak(self) -> int:
        """The peak bytes of one batch running alone."""
        return max(*self.rising, *self.falling)


@dataclass(frozen=True)
class Interlock:
    """The wait table: ``entries[j − 1]`` holds the positions that the previous K−1 batches must reach before block j.

    Later blocks never wait for less.

    Raises:
        ValueError: The entries differ in length, have positions outside 0..L+1, or decrease.
    """

    entries: tuple[tuple[int, ...], ...]

    def __post_init__(self) -> None:
        last = len(self.entries) + 1
        if not self.entries or len({len(entry) for entry in self.entries}) != 1:
            raise ValueError("an interlock needs one entry per block, each with K−1 positions.")
        for entry, later in zip(self.entries, (*self.entries[1:], (last,) * len(self.entries[0])), strict=True):
            if any(not 0 <= position <= after <= last for position, after in zip(entry, later, strict=True)):
                raise ValueError(f"positions must lie in 0..{last} and never fall from block to block: {self.entries}")

    @property
    def num_waves(self) -> int:
        """The number of waves, K."""
        return len(self.entries[0]) + 1

    @property
    def num_blocks(self) -> int:
        """The number of blocks, L."""
        return len(self.entries)

    def gates(self) -> set[int]:
        """Return the blocks that wait for more than the block before them."""
        before = (0,) * (self.num_waves - 1)
        return {block for block, (old, new) in enumerate(pairwise((before, *self.entries)), start=1) if old != new}


@dataclass(frozen=True)
class State:
    """The progress of all batches in flight at one moment.

    Args:
        block: The block that the newest batch runs forward, or 0 once its forward is done.
        positions: The positions of the batches whose forward is done, newest first.
    """

    block: int
    positions: tuple[int, ...]

    def bytes(self, chain: Chain) -> int:
        """Return the most bytes that the batches hold together in this state."""
        return chain.rising[self.block] + sum(chain.falling[position] for position in self.positions)


def states(interlock: Interlock) -> Iterator[State]:
    """Yield every state that ``interlock`` allows with K batches in flight. Missing batches count as done.

    A batch starts only after its wave's previous batch has had its turn, one forward runs at a time, and turns go in
    batch order.
    """
    num_blocks, last = interlock.num_blocks, interlock.entries[-1]
    older = interlock.num_waves - 1
    for positions in product(range(num_blocks + 2), repeat=older):
        if in_order(positions, num_blocks) and passed_gates(positions, last):
            for block, entry in enumerate(interlock.entries, start=1):
                if all(position >= needed for position, needed in zip(positions, entry, strict=True)):
                    yield State(block, positions)
            for newest in range(num_blocks + 2):
                whole = (newest, *positions)
                if in_order(whole, num_blocks) and passed_gates(whole, last):
                    yield State(0, whole)


def in_order(positions: Sequence[int], num_blocks: int) -> bool:
    """Whether no batch has had its turn before an older one; the positions are given newest first."""
    done = [position == num_blocks + 1 for position in positions]
    return all(older or not newer for newer, older in pairwise(done))


def passed_gates(positions: Sequence[int], last: Sequence[int]) -> bool:
    """Whether batches whose forward is done, newest first, can all have passed the last block's gate."""
    return all(
        positions[older] >= needed
        for newer in range(len(positions))
        for older, needed in zip(range(newer + 1, len(positions)), last, strict=False)
    )


def worst_state(chain: Chain, interlock: Interlock) -> State:
    """Return the state with the highest memory among those that ``interlock`` allows."""
    return max(states(interlock), key=lambda state: state.bytes(chain))


def least_budget(chain: Chain, interlock: Interlock) -> int:
    """Return the bytes that are never exceeded under ``interlock``, whatever the timing."""
    return worst_state(chain, interlock).bytes(chain)
