"""The allocated memory and the busy cores over four accumulated batches, in one wave and in two.

    python benchmarks/papers/valley/run.py DATA

DATA is a folder with gsm8k-test.jsonl. The model is SmolLM2-135M with LoRA, whose small gradient leaves the activations
in plain view. Skipping and the kernels are off. The median of three rounds is stored, for docs/pictures/valley.py.
"""

import argparse
import os
import sys
from itertools import islice
from pathlib import Path
from typing import Any

import torch

from wavelet.jobs import FineTuning, load
from wavelet.tools.report.usage import Usage, usage_of_waves

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness

BATCHES, SAMPLES = 4, 2
READINGS_PER_POINT = 5
"""That leaves about one point for each pixel of the picture."""


def thinned(usage: Usage) -> dict[str, list[float]]:
    """Join consecutive readings, and keep the most memory of each group."""
    starts = range(0, len(usage.seconds), READINGS_PER_POINT)
    groups = [slice(start, start + READINGS_PER_POINT) for start in starts]
    return {
        "seconds": [round(usage.seconds[group][-1], 4) for group in groups],
        "allocated": [max(usage.allocated[group]) for group in groups],
        "processor_seconds": [round(usage.processor_seconds[group][-1], 4) for group in groups],
    }


def measure(data: str) -> dict[str, Any]:
    torch.set_flush_denormal(True)
    job = load("lora", seed=0, batch_size=SAMPLES, fine_tuning=FineTuning(data))
    usages = usage_of_waves(job, list(islice(job.loader, BATCHES)))
    return {"threads": torch.get_num_threads(), "readings": {name: thinned(usage) for name, usage in usages.items()}}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data")
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args()
    without_spinning = {**os.environ, "OMP_WAIT_POLICY": "PASSIVE"}  # or idle threads would count as busy
    found = harness.call(measure, without_spinning, data=given.data)
    harness.store_case(given.json, "lora", found)
    for name, readings in found["readings"].items():
        print(f"{name}: {readings['seconds'][-1]:.1f} s, at most {max(readings['allocated']) / 2**20:.0f} MiB")


if __name__ == "__main__":
    harness.run_script(main)
