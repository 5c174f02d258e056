"""Times gossip and Biased Local SGD for one epoch on ranks of unequal speeds, which sleep in every step."""

import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from statistics import median_low
from typing import Any, NamedTuple

import torch.distributed as dist
import torch.multiprocessing as mp

from papers.related.ranks import call_on_ranks, epoch_batches, outcome_cells, own_share, train
from papers.related.texts import Dataset, Vectors, read_vectors
from wavelet._utils.turns import speedups, take_turns
from wavelet.exchange.parsing import complete_choice_of
from wavelet.tools.bench import scripts

STEP_SECONDS = 0.005
"""A fast rank sleeps so long in each step. That is several times its computation, so two cores suffice."""
NUM_ROUNDS = 3
"""Each round shuffles the texts differently."""


class StragglerSystem(NamedTuple):
    """A way to train on unequal ranks.

    Args:
        exchange: The strategy's call, or None for DDP.
        shares_queue: Whether each rank takes the next batch that no rank has yet, instead of a quarter of the batches.
            Only a strategy that lets ranks make different numbers of updates can profit from that.
    """

    exchange: str | None
    shares_queue: bool = False


GOSSIP_SLOWDOWNS = (1, 1, 1, 4)
"""The straggler is adjacent to only two ranks of the ring, and slow enough to stand out from other load."""
GOSSIP = {
    "DDP": StragglerSystem(None),
    "Local SGD": StragglerSystem("LocalSGD(period=4)"),
    "Gossip, pairs": StragglerSystem("Gossip(period=4)"),
    "Gossip, ring": StragglerSystem("Gossip(period=4, neighbours='ring')"),
    "Gossip, shuffled ring": StragglerSystem("Gossip(period=4, neighbours='shuffled ring')"),
    "Asynchronous gossip, pairs": StragglerSystem("Gossip(period=4, asynchronous=True)", True),
    "Asynchronous gossip, ring": StragglerSystem("Gossip(period=4, neighbours='ring', asynchronous=True)", True),
}
BIASED_SLOWDOWNS = (1, 1, 4, 4)
"""These are two kinds of machines, whose speeds divide the period of 16 without a remainder."""
BIASED = {
    "DDP": StragglerSystem(None),
    "Local SGD": StragglerSystem("LocalSGD(period=16)"),
    "Biased, measured speeds": StragglerSystem("BiasedLocalSGD(period=16)", True),
    "Biased, given periods": StragglerSystem("BiasedLocalSGD(period=16, periods=[16, 16, 4, 4])", True),
}


def from_queue(batches: list[Vectors], num_taken: Any) -> Iterator[Vectors]:
    """Yield the batches that no other rank has taken. ``num_taken`` is a counter in shared memory."""
    while True:
        with num_taken.get_lock():
            index, num_taken.value = num_taken.value, num_taken.value + 1
        if index >= len(batches):
            return
        yield batches[index]


def delayed(batches: Iterable[Vectors], seconds: float) -> Iterator[Vectors]:
    for batch in batches:
        time.sleep(seconds)
        yield batch


def train_in_turns(
    data: Dataset, systems: dict[str, StragglerSystem], slowdowns: tuple[int, ...], num_taken: Any
) -> dict[str, Any]:
    """On one rank, let the systems take turns, each for a whole epoch."""

    def turn(name: str, seed: int) -> dict[str, Any]:
        exchange, shares_queue = systems[name]
        batches = epoch_batches(data.train, seed)
        num_taken.value = 0  # No rank takes a batch before the barrier in `train`.
        own = from_queue(batches, num_taken) if shares_queue else own_share(batches)
        strategy = complete_choice_of(exchange)() if exchange else None
        return train(strategy, delayed(own, STEP_SECONDS * slowdowns[dist.get_rank()]), data.test)

    runs = take_turns(systems, NUM_ROUNDS, turn)
    rows = {name: {**system._asdict(), "runs": runs[name]} for name, system in systems.items()}
    return {"step_seconds": [STEP_SECONDS * slowdown for slowdown in slowdowns], "rows": rows}


def _measure(folder: Path, systems: dict[str, StragglerSystem], slowdowns: tuple[int, ...]) -> dict[str, Any]:
    num_taken = mp.get_context("forkserver").Value("i")
    return call_on_ranks(train_in_turns, read_vectors(folder), systems, slowdowns, num_taken)


def measure_gossip(folder: Path) -> dict[str, Any]:
    return _measure(folder, GOSSIP, GOSSIP_SLOWDOWNS)


def measure_biased(folder: Path) -> dict[str, Any]:
    return _measure(folder, BIASED, BIASED_SLOWDOWNS)


def report(result: dict[str, Any]) -> None:
    """Print medians and ranges over the rounds."""
    rows, baseline = [], [run["seconds"] for run in result["rows"]["DDP"]["runs"]]
    for name, row in result["rows"].items():
        seconds = [run["seconds"] for run in row["runs"]]
        updates = [median_low(counts) for counts in zip(*(run["updates"] for run in row["runs"]), strict=True)]
        timing = scripts.spread(seconds), scripts.spread(speedups(seconds, over=baseline))
        rows.append([name, *timing, ", ".join(map(str, updates)), *outcome_cells(row["runs"])])
    title = f"One epoch on ranks that sleep for {', '.join(f'{1e3 * each:g}' for each in result['step_seconds'])} ms"
    columns = "System", "Seconds", "Over DDP", "Updates by rank", "MB per rank", "Test loss", "Accuracy"
    scripts.print_markdown(title, columns, rows)
