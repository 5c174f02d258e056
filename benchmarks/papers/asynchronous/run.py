"""The asynchronous rules beside the default in one process, where there is no exchange for a second wave to hide.

python benchmarks/papers/asynchronous/run.py FOLDER
"""

import argparse
import sys
import time
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from helpers import harness
from helpers.two_ranks import fresh
from wavelet import Wavelet
from wavelet._utils.turns import speedups, take_turns
from wavelet.devices.allocator import install_pool
from wavelet.jobs import FineTuning, load
from wavelet.jobs.position import LoaderPosition
from wavelet.tools.bench.scripts import print_markdown, spread

RULES = "synchronous", "neighbour", "delayed", "predicted"
NUM_THREADS = torch.get_num_threads()
NUM_TEXTS = 32
"""MiniLM's batch, as in the other benchmarks."""
NUM_STEPS = 4
"""Of a turn, and of the warm-up, into which the check of an asynchronous rule falls."""


def seconds_for_a_batch(engine: Wavelet, batches: Sequence[Any]) -> float:
    """Time a turn."""
    torch.set_num_threads(NUM_THREADS)  # an asynchronous engine that is still open has left only one wave's share
    started = time.perf_counter()
    for batch in batches:
        engine.step(batch)
    return (time.perf_counter() - started) / len(batches)


def measure(folder: str, num_rounds: int) -> dict[str, list[float]]:
    """Return each rule's seconds for a batch in each round."""
    install_pool()
    job = load("minilm", batch_size=NUM_TEXTS, fine_tuning=FineTuning(folder))
    loader = iter(LoaderPosition(job.loader))
    warm_up, *rounds = (list(islice(loader, NUM_STEPS)) for _ in range(1 + num_rounds))
    engines = {}
    for rule in RULES:
        own = fresh(job)
        engines[rule] = Wavelet(own.model, own.optimizer, own.loss, update=rule)
        seconds_for_a_batch(engines[rule], warm_up)
    seconds = take_turns(RULES, num_rounds, lambda rule, number: seconds_for_a_batch(engines[rule], rounds[number]))
    for rule, engine in engines.items():
        print(f"{rule}: {engine.schedule}")
        engine.close()
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", help="with MiniLM's texts")
    parser.add_argument("--rounds", type=int, default=8, help="(8)")
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("paired.json"))
    given = parser.parse_args()
    if given.rounds < 1:
        parser.error("--rounds must be at least 1")
    harness.download("minilm", given.folder)
    seconds = measure(given.folder, given.rounds)
    harness.store_case(given.json, "minilm", {**harness.conditions(), "seconds": seconds})
    rows = [[rule, spread(own), spread(speedups(own, over=seconds["synchronous"]))] for rule, own in seconds.items()]
    print_markdown(f"MiniLM, {NUM_TEXTS} texts", ["rule", "seconds for a batch", "speed over the default"], rows)


if __name__ == "__main__":
    main()
