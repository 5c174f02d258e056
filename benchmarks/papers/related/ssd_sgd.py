"""Counts the bytes that SSD-SGD sends in one epoch, beside DDP and local SGD."""

from pathlib import Path
from typing import Any

from papers.related.ranks import MOMENTUM, call_on_ranks, epoch_batches, outcome_cells, own_share, train
from papers.related.texts import Dataset, read_vectors
from wavelet._utils.turns import take_turns
from wavelet.exchange import SSDSGD, LocalSGD
from wavelet.tools.bench import scripts

PERIOD = 5
"""This is the default of SSDSGD. Its default warm-up would outlast the epoch, so there is none."""
NUM_SEEDS = 3
"""Three orders of the texts give a median and a range."""


def train_systems(data: Dataset) -> dict[str, Any]:
    """On one rank, train each system with each seed."""
    strategies = {
        "DDP": None,
        "SSD-SGD, period 1": SSDSGD(period=1, alike=0, momentum=MOMENTUM),
        f"SSD-SGD, period {PERIOD}": SSDSGD(period=PERIOD, alike=0, momentum=MOMENTUM),
        f"Local SGD, period {PERIOD}": LocalSGD(period=PERIOD),
    }

    def turn(name: str, seed: int) -> dict[str, Any]:
        strategy = strategies[name]
        momentum = 0.0 if isinstance(strategy, SSDSGD) else MOMENTUM  # SSD-SGD applies the momentum itself.
        return train(strategy, own_share(epoch_batches(data.train, seed)), data.test, momentum=momentum)

    return {"runs": take_turns(strategies, NUM_SEEDS, turn)}


def measure(folder: Path) -> dict[str, Any]:
    return call_on_ranks(train_systems, read_vectors(folder))


def report(result: dict[str, Any]) -> None:
    """Print medians and ranges over the seeds."""
    rows = [[name, *outcome_cells(runs)] for name, runs in result["runs"].items()]
    scripts.print_markdown("SSD-SGD over one epoch", ("System", "MB per rank", "Test loss", "Accuracy"), rows)
