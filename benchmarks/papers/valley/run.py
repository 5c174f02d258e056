"""The speed of overlapped accumulation against its memory, for several margins of the interlock.

    python benchmarks/papers/valley/run.py

Four batches of two of the paper's models add up their gradients, with skipping and all kernels off. All rows take
turns on the same model, with the pool allocator, which counts the peak beyond the weights and one gradient.
"""

from __future__ import annotations

import argparse
import math
import sys
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch

import wavelet
from wavelet.devices.allocator import install_pool
from wavelet.tools.bench import scripts
from wavelet.tools.bench.paper.measuring import PaperSystem, measure, warm_up
from wavelet.tools.bench.paper.models import MODELS, Size, loss_of
from wavelet.tools.bench.turns import speedups
from wavelet.waves.overlap import valley

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness

PLAIN = "plain loop"
CASES = {"resnet-50": Size(2, 224), "bert": Size(2, 64)}
"""ResNet has the paper's images, since with small ones its weights' temporaries hide the activations."""
MARGINS = 0.0, valley.MARGIN, 0.4, math.inf


def compare(name: str, size: Size, rounds: int) -> dict[str, Any]:
    device, paper_model = torch.device("cpu"), MODELS[name]
    model = paper_model.build(device)
    batches = [paper_model.batch(size, seed, device) for seed in range(4)]

    def plainly() -> None:
        for batch in batches:
            loss_of(model, batch).backward()
        model.zero_grad()

    def overlapped(margin: float) -> None:
        with mock.patch.object(valley, "MARGIN", margin):
            engine.backward_many(batches)
        model.zero_grad()

    with wavelet.Wavelet(model, None, loss_of, microbatches=1) as engine:
        systems = {PLAIN: PaperSystem(plainly, 4 * size.samples, model)}
        for margin in MARGINS:
            systems[f"margin {margin:g}"] = PaperSystem(partial(overlapped, margin), 4 * size.samples, model, engine)
        for system in list(systems.values())[:2]:  # the other rows share that engine
            warm_up(system, device)
        return {"size": size, "rows": measure(systems, device, rounds)}


def report(name: str, rows: dict[str, Any]) -> None:
    plain = rows[PLAIN]
    table = [
        [
            system,
            scripts.spread(speedups(row["seconds_per_sample"], over=plain["seconds_per_sample"])),
            f"{row['step_bytes'] / plain['step_bytes']:.2f}",
        ]
        for system, row in rows.items()
    ]
    scripts.print_markdown(MODELS[name].title, ("", "Speed", "Step memory"), table)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args()
    install_pool()
    torch.set_flush_denormal(True)
    for name, size in CASES.items():
        case = compare(name, size, given.rounds)
        harness.store_case(given.json, name, {**harness.conditions(), **case})
        report(name, case["rows"])


if __name__ == "__main__":
    main()
