"""What each kernel adds to the speed of the convolutional networks, and the memory of their steps.

python benchmarks/speed/images/ingredients.py [--cases resnet50] [--rounds 6]

One engine trains on one batch, and does without each kernel in turn. Memory is the peak of the tensors
beyond the weights and the optimizer's state.
"""

import argparse
import sys
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch

import wavelet
from wavelet._utils.turns import speedups, take_turns
from wavelet.devices.allocator import install_pool
from wavelet.devices.convolutional import algorithms
from wavelet.tape.images import convolution, normalization, pooling
from wavelet.tools.bench.scripts import print_markdown, spread
from wavelet.tools.report.meters import added_bytes, seconds_of

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers.harness import read_cases, run_script, store_case
from helpers.image_jobs import JOBS, sgd

RESULTS = Path(__file__).with_suffix(".json")
CPU = torch.device("cpu")
ALL, TUNED = "All", "Tuned"


def without_algorithm(kind: type) -> Any:
    def choose(*call: Any) -> type:
        chosen = algorithms.algorithm_for(*call)
        return algorithms.DirectSum if issubclass(chosen, kind) else chosen

    return mock.patch.object(convolution, "algorithm_for", choose)


def without_blocks() -> Any:
    """Its calls get the next best algorithm, which is mostly a matrix product."""
    return mock.patch.object(algorithms, "_suits_blocks", lambda *_: False)


def without_normalization() -> Any:
    return mock.patch.object(normalization, "_normalize", lambda *_, **__: None)


def without_pooling() -> Any:
    return mock.patch.object(pooling, "has_two_layouts", lambda _: False)


WITHOUT: dict[str, Callable[[], Any]] = {
    "Winograd": partial(without_algorithm, algorithms.Winograd),
    "Blocks": without_blocks,
    "Products": partial(without_algorithm, algorithms.Pointwise),
    "Depthwise": partial(without_algorithm, algorithms.Depthwise),
    "Normalization": without_normalization,
    "Pooling": without_pooling,
}
USED = {
    "resnet18": ("Winograd", "Blocks", "Products", "Normalization", "Pooling"),
    "resnet50": ("Winograd", "Blocks", "Products", "Normalization"),
    "vgg16-bn": ("Winograd", "Normalization", "Pooling"),
    "mobilenet": ("Blocks", "Products", "Depthwise", "Normalization"),
    "unet": ("Winograd", "Normalization"),
}
"""The kernels that take more than about a percent of each job."""


def measure(case: str, rounds: int) -> dict[str, Any]:
    job = JOBS[case]
    model, batch = job.build(), next(job.batches(1))
    peaks = {TUNED: added_bytes(lambda: job.loss(model, batch).backward(), CPU)}
    model.zero_grad()
    with wavelet.Wavelet(model, sgd(model), job.loss) as engine:

        def step(name: str) -> None:
            with WITHOUT.get(name, nullcontext)():
                peaks[name] = added_bytes(partial(engine.step, batch), CPU)

        turns = take_turns((ALL, *USED[case]), 1 + rounds, lambda name, _: seconds_of(partial(step, name)))
    return {"seconds": {name: seconds[1:] for name, seconds in turns.items()}, "step_bytes": peaks}


def table_of(path: Path) -> list[list[str]]:
    rows = []
    for case, found in read_cases(path).items():
        seconds, peaks = found["seconds"], found["step_bytes"]
        gains = {
            name: f"{spread(speedups(seconds[ALL], over=seconds[name]))} / {peaks[ALL] / peaks[name]:.2f}"
            for name in USED[case]
        }
        rows.append([f"`{case}`", *(gains.get(name, "–") for name in WITHOUT), f"{peaks[ALL] / peaks[TUNED]:.2f}"])
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", nargs="*", choices=USED, default=list(USED))
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--json", type=Path, default=RESULTS)
    given = parser.parse_args()
    install_pool()
    torch.set_flush_denormal(True)
    for case in given.cases:
        store_case(given.json, case, measure(case, given.rounds))
    columns = "Job", *WITHOUT, "Step memory"
    print_markdown("Speed and memory with each kernel over those without it", columns, table_of(given.json))


if __name__ == "__main__":
    run_script(main)
