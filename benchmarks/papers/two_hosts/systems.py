"""The systems that take turns, how a turn is timed, and which systems fit into memory together."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.nn.parallel import DistributedDataParallel

from helpers.two_ranks import clock, elapsed, timed
from papers.two_hosts.models import Training
from wavelet import Wavelet
from wavelet.tools.bench.hosts import INTERFACE, link_sent_bytes
from wavelet.tools.bench.scripts import gather

NUM_WAVES = 2
"""The paper's tick and tock."""
NUM_FILLING = NUM_WAVES + 1
"""The last of these batches is the first that waits for an exchange, as each one of a long run does."""
BUCKETS_MB = (5.0, 25.0)
"""A size that starts sending early, and torch's default."""
NUM_TRIMMED = 4
"""The microbatches of a DDP loop that trims its padding. More of them would be too small for fast products."""
MAX_TRIES = 4
"""Of a turn. Checks come at growing distances, so they do not fall into so many turns in a row."""
BYTES_FOR_COPIES = 8.2e9
"""Of a rank. With 1.3 GB for the libraries and the activations, two ranks stay under 19 GB."""
SHARED_COPIES = 5
"""DDP's weights, momentum and buckets, and two for the gradients and audits of the system whose turn it is."""


class Engine(NamedTuple):
    """The options of an engine, and how many times the model's size it holds between its turns under SGD."""

    options: dict[str, Any]
    num_copies: int


ENGINES = {
    "neighbour": Engine({"update": "neighbour", "waves": NUM_WAVES}, 7),
    "computing": Engine({}, 2),
    "default": Engine({}, 3),
    "exact": Engine({"exchange": "AllReduce(overlap_forward=True)"}, 3),
    "default-2": Engine({"accumulate": 2}, 3),
    "exact-2": Engine({"exchange": "AllReduce(overlap_forward=True)", "accumulate": 2}, 3),
    "ddp-bf16": Engine({}, 3),
    "predicted": Engine({"update": "predicted", "waves": NUM_WAVES}, 7),
    "no-kernels": Engine({"update": "neighbour", "waves": NUM_WAVES, "microbatches": 1}, 7),
    "hook": Engine({"update": "neighbour", "waves": NUM_WAVES, "after_update": lambda model: None}, 7),
}
"""Those that are compared with each other are adjacent, so that they share a group where they fit."""
USUAL = tuple(name for name in ENGINES if name != "hook")


def groups_for(model_bytes: int, names: Sequence[str] = USUAL) -> list[list[str]]:
    """Divide some engines into groups, each of which fits into memory beside DDP."""
    room = BYTES_FOR_COPIES / model_bytes - SHARED_COPIES
    groups: list[list[str]] = []
    for name in names:
        if groups and sum(ENGINES[member].num_copies for member in (*groups[-1], name)) <= room:
            groups[-1].append(name)
        else:
            groups.append([name])
    return groups


@dataclass
class System:
    """A way to train a batch. If its work goes on between calls, ``num_filling`` batches fill its pipeline."""

    step: Callable[[Any], object]
    engine: Wavelet | None = None
    num_filling: int = 0

    @property
    def num_checks(self) -> int:
        return self.engine.runtime.num_checks if self.engine else 0

    def drain(self) -> None:
        if self.engine:
            self.engine.drain()

    def without_checks(self, measure: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Repeat a measurement until neither rank has had a check or an audit in it."""
        for _ in range(MAX_TRIES):
            before = self.num_checks
            result = measure()
            if not any(gather(self.num_checks > before)):
                return result
        raise RuntimeError(f"There was a check in each of {MAX_TRIES} turns in a row.")

    def turn(self, batches: Sequence[Any]) -> dict[str, Any]:
        """Return the slower rank's seconds for a batch, each rank's steps, and the bytes sent for a batch."""
        return self.without_checks(lambda: self._time(batches))

    def _time(self, batches: Sequence[Any]) -> dict[str, Any]:
        # The same batches are in flight when the clock starts and when it stops.
        filling = [*batches, *batches][-self.num_filling :] if self.num_filling else []
        dist.barrier()
        sent_before = link_sent_bytes(INTERFACE)
        for batch in filling:
            self.step(batch)
        own = clock(self.step, batches)
        self.drain()
        ranks = gather(own)
        return {
            "seconds": elapsed(ranks),
            "steps": [rank["seconds"] for rank in ranks],
            "sent_bytes": (link_sent_bytes(INTERFACE) - sent_before) // (len(filling) + len(batches)),
        }


def compress_to_bf16(group, bucket):  # noqa: ANN001, ANN201 (DDP rejects annotations that are strings)
    """Call torch's own hook. DDP refuses that by its name unless NCCL is present, although gloo sums bfloat16 too."""
    return bf16_compress_hook(group, bucket)


class Ddp:
    """DDP with channels-last, gradients as views of its buckets, and no broadcast of buffers."""

    def __init__(self, training: Training, bucket_mb: float, *, compresses: bool = False) -> None:
        model, self._optimizer = training.build(channels_last=True)
        self._loss = training.loss
        self._has_gradient = False
        self.num_bytes = sum(weight.nbytes for weight in model.parameters() if weight.requires_grad)
        self._model = DistributedDataParallel(
            model, bucket_cap_mb=bucket_mb, gradient_as_bucket_view=True, forward_sync_buffers=False, init_sync=False
        )
        if compresses:
            self._model.register_comm_hook(None, compress_to_bf16)
        for batch in training.batches[:2]:  # DDP makes its final buckets in its second forward
            self.step(batch)

    def step(self, batch: Any) -> None:
        self._loss(self._model, batch).backward()
        self._optimizer.step()
        self._optimizer.zero_grad()

    def step_alone(self, batch: Any) -> None:
        """Train without an exchange. The ranks' weights then differ, which changes no time."""
        with self._model.no_sync():
            self.step(batch)

    def step_trimmed(self, batch: Any) -> None:
        """Sort the texts by length and accumulate trimmed microbatches. The last and longest hides the all-reduce."""
        lengths = batch["attention_mask"].sum(1)
        groups = lengths.argsort().chunk(NUM_TRIMMED)
        for rows in groups:
            width = int(lengths[rows].max())
            part = {name: field[rows, :width] if field.ndim > 1 else field[rows] for name, field in batch.items()}
            with nullcontext() if rows is groups[-1] else self._model.no_sync():
                (self._loss(self._model, part) * (len(rows) / len(lengths))).backward()
        self._optimizer.step()
        self._optimizer.zero_grad()

    def step_accumulating(self, batch: Any) -> None:
        """Exchange and update at every second batch."""
        if self._has_gradient:
            self.step(batch)
        else:
            with self._model.no_sync():
                self._loss(self._model, batch).backward()
        self._has_gradient = not self._has_gradient


def try_buckets(candidates: dict[float, Ddp], batch: Any) -> dict[float, float]:
    """Return the faster of two steps for each bucket size."""
    return {size: min(elapsed(timed(ddp.step, [batch])) for _ in range(2)) for size, ddp in candidates.items()}
