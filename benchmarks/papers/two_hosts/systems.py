"""What this benchmark adds to the systems of the waves' demo: variants of DDP, timed turns, and groups."""

from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any

from wavelet.tools.bench.ddp import DdpLoop
from wavelet.tools.bench.hosts import INTERFACE, link_sent_bytes
from wavelet.tools.bench.paired.sorting import sorted_parts
from wavelet.tools.bench.two_ranks.systems import RankSystem

NUM_TRIMMED = 4
"""The microbatches of a DDP loop that trims its padding. More of them would be too small for fast products."""
BYTES_FOR_COPIES = 8.2e9
"""Of a rank. With 1.3 GB for the libraries and the activations, two ranks stay under 19 GB."""
SHARED_COPIES = 5
"""DDP's weights, momentum and buckets, and two for the gradients and temporaries of the system whose turn it is."""
NUM_COPIES = {
    "neighbour": 7,
    "computing": 2,
    "default": 3,
    "exact": 3,
    "default-2": 3,
    "exact-2": 3,
    "ddp-bf16": 3,
    "predicted": 7,
    "no-kernels": 7,
    "hook": 7,
}
"""How many times the model's size each system holds between its turns under SGD. Systems that are compared with each
other are adjacent, so that they share a group where they fit."""
USUAL = tuple(name for name in NUM_COPIES if name != "hook")


def groups_for(model_bytes: int, names: Sequence[str] = USUAL) -> list[list[str]]:
    """Divide some systems into groups, each of which fits into memory beside DDP."""
    room = BYTES_FOR_COPIES / model_bytes - SHARED_COPIES
    groups: list[list[str]] = []
    for name in names:
        if groups and sum(NUM_COPIES[member] for member in (*groups[-1], name)) <= room:
            groups[-1].append(name)
        else:
            groups.append([name])
    return groups


def measure_turn(system: RankSystem, batches: Sequence[Any]) -> dict[str, Any]:
    """Return the slower rank's seconds for a batch, each rank's steps, and the bytes sent for a batch."""
    # The same batches are in flight when the clock starts and when it stops.
    filling = [*batches, *batches][-system.num_filling :] if system.num_filling else []
    sent_before = link_sent_bytes(INTERFACE)
    turn = system.turn(filling, batches)
    sent_bytes = (link_sent_bytes(INTERFACE) - sent_before) // len(turn.results)
    return {"seconds": turn.seconds, "steps": turn.steps, "sent_bytes": sent_bytes}


def step_trimmed(ddp: DdpLoop, batch: Any) -> None:
    """Sort the texts by length and accumulate trimmed microbatches. The last and longest hides the all-reduce."""
    parts = sorted_parts(batch, NUM_TRIMMED)
    for number, (part, share) in enumerate(parts, start=1):
        with nullcontext() if number == len(parts) else ddp.model.no_sync():
            (ddp.job.loss(ddp.model, part) * share).backward()
    ddp.job.optimizer.step()
    ddp.job.optimizer.zero_grad()


class Accumulating:
    """Lets a DDP exchange and update at every second batch. It shares the model, since a copy might not fit."""

    def __init__(self, ddp: DdpLoop) -> None:
        self._ddp = ddp
        self._has_gradient = False

    def step(self, batch: Any) -> None:
        if self._has_gradient:
            self._ddp.step(batch)
        else:
            with self._ddp.model.no_sync():
                self._ddp.job.loss(self._ddp.model, batch).backward()
        self._has_gradient = not self._has_gradient
