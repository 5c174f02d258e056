"""Finds the count, such as tokens, that all ranks' losses are means over, in one all-reduce of a fixed size.

Each rank offers the counts that may be right for its batch. Only a count that all of them offer is used, so that one
rank's tokens are never weighed against another's samples.
"""

import zlib
from collections.abc import Mapping

import numpy
import torch
from torch import Tensor

# The names of two counts: the count that the loss function reports with its loss, and the number of samples.
REPORTED, SAMPLES = "the loss's own count", "samples"
_PREFERRED = (REPORTED, SAMPLES)
_SLOTS = 32
_MODULUS = 2**14  # sums of squares of such checksums stay exact


def offer(counts: Mapping[str, float]) -> Tensor:
    """Encode this rank's named counts as a fixed-size tensor to all-reduce."""
    table = numpy.zeros((_SLOTS, 4))
    for name, count in sorted(counts.items()):
        checksum = zlib.crc32(name.encode()) % _MODULUS
        slot = _PREFERRED.index(name) if name in _PREFERRED else len(_PREFERRED) + checksum % (_SLOTS - len(_PREFERRED))
        table[slot] = count, 1, checksum, checksum**2
    return torch.from_numpy(table.ravel())


def agreed(own: Tensor, total: Tensor, num_ranks: float) -> tuple[float, float] | None:
    """Return this rank's value and the global sum of a count that all ranks offer, or None if there is no such count.

    ``own`` is this rank's result of `offer`, ``total`` is its sum over the ranks, and ``num_ranks`` counts the ranks
    that have a batch.
    """
    for slot, (count, offers, checksums, squares) in enumerate(total.view(-1, 4).tolist()):
        if count > 0 and offers == num_ranks and checksums**2 == num_ranks * squares:
            return float(own[4 * slot]), count
    return None
