"""What saving costs: a job in two waves, with a checkpoint before every other stretch of batches.

Stretches with and without a checkpoint take turns in one process, so that what drifts on the machine meets both.

python benchmarks/saving.py
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Iterator
from statistics import median, quantiles
from typing import Any

import torch

import wavelet
from wavelet.jobs import load
from wavelet.report.progress import Bar


def main() -> None:
    """Print samples/s with and without saving, and what a checkpoint costs: medians over rounds, and quartiles."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--job", default="char-gpt")
    parser.add_argument("--every", type=int, default=50, help="batches between checkpoints")
    parser.add_argument("--rounds", type=int, default=20)
    arguments = parser.parse_args()
    seconds = measure(arguments.job, arguments.every, arguments.rounds)
    with_, without = median(seconds[True]), median(seconds[False])
    costs = [saving - not_ for saving, not_ in zip(seconds[True], seconds[False], strict=True)]
    low, _, high = quantiles(costs, n=4)
    num_samples = arguments.every * load(arguments.job).samples_per_batch
    print(f"not saving: {num_samples / without:.1f} samples/s")
    print(f"saving every {arguments.every} batches: {num_samples / with_:.1f} samples/s")
    print(f"a checkpoint costs {1e3 * median(costs):.0f} ms (quartiles {1e3 * low:.0f} to {1e3 * high:.0f})")
    print(f"that is {median(costs) / without:.1%} of {arguments.every} batches")


def measure(name: str, every: int, rounds: int) -> dict[bool, list[float]]:
    """Seconds of each stretch of ``every`` batches, by whether it began with a checkpoint."""
    job = load(name)
    seconds: dict[bool, list[float]] = {False: [], True: []}
    torch.set_flush_denormal(True)
    with tempfile.TemporaryDirectory() as folder, Bar(name, rounds) as bar:
        checkpoints = wavelet.Checkpoints(folder)
        engine = wavelet.Wavelet(job.model, job.optimizer, job.loss, update="predicted", scheduler=job.scheduler)
        with engine, checkpoints:
            batches = endless(job.loader)
            for number in range(-1, rounds):
                for saves in (False, True):
                    started = time.perf_counter()
                    if saves:
                        checkpoints.save(number + 1, engine=engine)
                    for _ in range(every):
                        engine.step(next(batches))
                    if number >= 0:  # the first are the warm-up
                        seconds[saves].append(time.perf_counter() - started)
                bar.update(number + 1, "")
    return seconds


def endless(loader: Any) -> Iterator[Any]:
    """Pass after pass."""
    while True:
        yield from loader


if __name__ == "__main__":
    main()
