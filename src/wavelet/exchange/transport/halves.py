"""The all-reduce of one flat tensor in two halves, so that a backward can hide the first and a forward the second.

The tensor is cut into one *shard* for each rank.

1. In the *reduce-scatter*, a rank sends every other rank that rank's shard, and sums what it gets for its own shard.
2. In the *all-gather*, a rank sends its summed shard to all others. Only one rank has computed each element, so all
   ranks end up with the same bits.

For example, three ranks have 12 elements. Rank 1 sums elements 4 to 7, and sends 8 elements in each half. That is as
many as in a ring all-reduce.
"""

from itertools import accumulate

import torch
from torch import Tensor

from wavelet.exchange.transport.transfer import Peering, Transfer


class HalvedSum:
    """Starts the reduce-scatter of ``flat``, which is summed in place and must not be touched meanwhile.

    Args:
        tag: A number that all ranks give to this sum, and to no other sum that is in flight.

    Attributes:
        own: This rank's shard.
        cuts: The positions in ``flat`` at which the second and the later shards begin.
        num_views: How many tensors this object has that view ``flat``, with ``flat`` itself.
    """

    def __init__(self, peering: Peering, tag: int, flat: Tensor) -> None:
        self.flat = flat
        self._peering, self._tag = peering, tag
        shards = flat.tensor_split(peering.group.size())
        self.cuts = list(accumulate(map(len, shards[:-1])))
        self.num_views = 1 + len(shards)
        self._others = dict(enumerate(shards))
        self.own = self._others.pop(peering.group.rank())
        self._received = {peer: torch.empty_like(self.own) for peer in self._others}
        self._scattering = Transfer(peering, 2 * tag, self._others, self._received)

    def reduce(self, factor: float = 1.0) -> None:
        """Wait for the first half, and make ``own`` the sum of ``factor`` times each rank's values."""
        self._scattering.wait()
        if factor != 1:
            self.own.mul_(factor)
        for shard in self._received.values():  # in the order of the ranks, so that delays change no bit
            self.own.add_(shard, alpha=factor)
        self._received.clear()

    def gather(self) -> Transfer:
        """Start the second half, after which ``flat`` holds the whole sum."""
        return Transfer(self._peering, 2 * self._tag + 1, dict.fromkeys(self._others, self.own), self._others)
