"""What it costs `minilm` if its loss reaches a dataset of a million rows, of which it reads only the length.

python benchmarks/overhead/large_state/run.py DATA [--rounds 12]

DATA holds banking77-train.csv. One engine trains on one batch for each round, and the datasets take turns in its loss.
Steps in which a check or an audit has run are left out.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import defaultdict
from collections.abc import Sized
from pathlib import Path
from typing import Any

import numpy

import wavelet
from wavelet.jobs import FineTuning, load
from wavelet.tools.bench.scripts import print_markdown, spread

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers.harness import run_script

ROWS, SHARDS = 10**6, 1000
WARM_UP = 3
"""Rounds that have the first audits."""
NONE = "no dataset"


def datasets() -> dict[str, Sized]:
    rows = [{"text": f"row {number}", "label": number % 77} for number in range(ROWS)]
    return {
        NONE: (),
        "a list of dicts": rows,
        "shards of such lists": [rows[first::SHARDS] for first in range(SHARDS)],
        "an array of int64": numpy.arange(ROWS),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--rounds", type=int, default=12)
    given = parser.parse_args()
    job = load("minilm", seed=0, fine_tuning=FineTuning(str(given.data)))
    dataset: Sized = ()

    def loss(model: Any, batch: Any) -> Any:
        assert len(dataset) <= ROWS
        return job.loss(model, batch)

    ratios = defaultdict(list)
    all_datasets = list(datasets().items())
    with wavelet.Wavelet(job.model, job.optimizer, loss) as engine:
        for number, batch in zip(range(WARM_UP + given.rounds), job.loader, strict=False):
            seconds = {}
            first = number % len(all_datasets)
            for name, dataset in all_datasets[first:] + all_datasets[:first]:  # noqa: B007  (the loss reads it)
                num_checks, started = engine.runtime.num_checks, time.perf_counter()
                engine.step(batch)
                if number >= WARM_UP and engine.runtime.num_checks == num_checks:
                    seconds[name] = time.perf_counter() - started
            for name in seconds.keys() - {NONE} if NONE in seconds else ():
                ratios[name].append(seconds[name] / seconds[NONE])
    rows = [[name, spread(found)] for name, found in sorted(ratios.items())]
    print_markdown("Time of a step, relative to one whose loss reaches no dataset", ["Dataset", "Time"], rows)


if __name__ == "__main__":
    run_script(main)
