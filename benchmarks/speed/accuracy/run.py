"""One epoch of MiniLM on Banking77, with the plain loop and with Wavelet: test accuracy, and loss against wall time.

    python benchmarks/speed/accuracy/run.py FOLDER

Each run has a fresh process. The two runs of a seed start from the same weights and see the same batches; only their
dropout masks differ. They take turns, so that other load on the machine slows both, and a run's clock stands still
while it waits. The clock includes the engine's set-up, its checks and its audits.
"""

from __future__ import annotations

import argparse
import itertools
import os
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from wavelet.devices.allocator import VARIABLE
from wavelet.jobs import FineTuning, load
from wavelet.jobs.loops import PlainLoop, WavesLoop
from wavelet.tools.bench import scripts
from wavelet.tools.bench.launch import Workers, pause
from wavelet.tools.bench.turns import Spread
from wavelet.tools.report.machine import peak_resident_bytes

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness

COLORS = {"plain loop": "#777777", "Wavelet": "#00795a"}
LEARNING_RATE = 2e-4
SMOOTHING = 10
LAST_STEPS = 100
TURN_STEPS = 10
"""A turn takes some seconds, while the load on a shared machine changes within minutes."""


def train(system: str, seed: int, folder: str, steps: int | None) -> dict[str, Any]:
    """The worker of one run."""
    torch.set_flush_denormal(True)
    settings = FineTuning(folder, str(Path(folder, "banking77-test.csv")), learning_rate=LEARNING_RATE)
    job = load("minilm", seed=seed, fine_tuning=settings)
    losses, seconds = [], []
    pause("ready")
    start = time.perf_counter()
    with WavesLoop(job) if system == "Wavelet" else PlainLoop(job) as loop:
        for batch in itertools.islice(job.loader, steps):
            losses.append(loop.step(batch)())
            seconds.append(time.perf_counter() - start)
            if len(losses) % TURN_STEPS == 0:
                pause("round")
                start = time.perf_counter() - seconds[-1]
        checks = loop.engine.runtime.check_seconds if system == "Wavelet" else 0.0
    run = {"system": system, "seed": seed, "peak_resident_bytes": peak_resident_bytes(), "check_seconds": checks}
    run["threads"] = torch.get_num_threads()
    return {**run, "accuracy": job.evaluate().accuracy, "seconds": seconds, "losses": losses}


def train_in_turns(seed: int, folder: Path, steps: int | None) -> list[dict[str, Any]]:
    """Return each system's run of one seed."""
    environment = {name: value for name, value in os.environ.items() if name not in (VARIABLE, "LD_PRELOAD")}
    with ExitStack() as stack:
        workers = []
        for system in COLORS:
            launch = harness.launch_of(train, environment, system=system, seed=seed, folder=folder, steps=steps)
            workers.append(stack.enter_context(Workers([launch], timeout=None)))
        events = [worker.receive()[0] for worker in workers]
        while "value" not in events[0]:  # All runs have the same number of turns.
            events = [worker.turn()[0] for worker in workers]
    return [event["value"] for event in events]


def describe(system: str, runs: list[dict[str, Any]]) -> str:
    """The median and range of a system's test accuracy."""
    found = Spread.of([run["accuracy"] for run in runs if run["system"] == system])
    spread = f" ({found.lowest:.1%} to {found.highest:.1%})" if found.lowest < found.highest else ""
    return f"{system}: test accuracy {found.median:.1%}{spread}"


def plot(runs: list[dict[str, Any]], path: Path) -> None:
    """Loss against wall time, a line for each run that had all threads."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 4), layout="constrained")
    axes = figure.subplots()
    threads = max(run["threads"] for run in runs)
    for run in (each for each in runs if each["threads"] == threads):
        losses, system = run["losses"], run["system"]
        smooth = [fmean(losses[max(0, end - SMOOTHING) : end]) for end in range(1, len(losses) + 1)]
        label = describe(system, runs) if run["seed"] == runs[0]["seed"] else None
        axes.plot(run["seconds"], smooth, color=COLORS[system], linewidth=1.2, label=label)
    axes.set_title(f"MiniLM on Banking77: {len(losses)} steps, one line for each seed")
    axes.set(xlabel="wall time (s)", ylabel=f"training loss, mean of {SMOOTHING} steps", xlim=(0, None), ylim=(0, None))
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(path, dpi=130)


def report(runs: list[dict[str, Any]]) -> None:
    """Print the median and the range over the seeds."""
    rows = []
    for system in COLORS:
        own = [run for run in runs if run["system"] == system]
        accuracy = scripts.spread([run["accuracy"] for run in own], ".1%")
        loss = scripts.spread([fmean(run["losses"][-LAST_STEPS:]) for run in own])
        seconds = scripts.spread([run["seconds"][-1] for run in own], ".0f")
        memory = scripts.spread([run["peak_resident_bytes"] / 2**20 for run in own], ".0f")
        rows.append([system, str(len(own)), accuracy, loss, seconds, memory])
    columns = "", "Seeds", "Test accuracy", f"Loss of the last {LAST_STEPS} steps", "Seconds", "Peak MiB"
    scripts.print_markdown("MiniLM on Banking77", columns, rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="with banking77-train.csv and banking77-test.csv")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2], help="the other stored seeds are kept")
    parser.add_argument("--steps", type=int, help="stop before the epoch ends")
    parser.add_argument("--out", type=Path, default=Path(__file__).parent, help="for results.json and accuracy.png")
    given = parser.parse_args()
    path = given.out / "results.json"
    for seed in given.seeds:
        for run in train_in_turns(seed, given.folder, given.steps):
            system = run["system"]
            harness.store_case(path, f"{system}, seed {seed}", {"learning_rate": LEARNING_RATE, **run})
            print(f"seed {seed}, {system}: accuracy {run['accuracy']:.2%}, {run['seconds'][-1]:.0f} s", flush=True)
    runs = [stored for stored in harness.read_cases(path).values() if len(stored["losses"]) == len(run["losses"])]
    plot(runs, given.out / "accuracy.png")
    report(runs)


if __name__ == "__main__":
    harness.run_script(main)
