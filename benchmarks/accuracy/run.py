"""One epoch of MiniLM on Banking77, with the plain loop and with Wavelet: test accuracy, and loss against wall time.

    python benchmarks/accuracy/run.py FOLDER

Each run has a fresh process. The two runs of a seed start from the same weights and see the same batches; only their
dropout masks differ. The clock includes the engine's set-up and its gradient checks.
"""

from __future__ import annotations

import argparse
import itertools
import os
import time
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from wavelet.devices.allocator import VARIABLE
from wavelet.jobs import FineTuning, load
from wavelet.jobs.loops import PlainLoop, WavesLoop
from wavelet.tools.bench import scripts
from wavelet.tools.bench.turns import Spread, take_turns
from wavelet.tools.report.machine import machine, peak_resident_bytes, versions
from wavelet.tools.report.outputfile import JsonFile

COLORS = {"plain loop": "#777777", "Wavelet": "#0072b2"}
LEARNING_RATE = 2e-4
SMOOTHING = 10


def train(system: str, seed: int, folder: str, steps: int | None) -> dict[str, Any]:
    """One run."""
    torch.set_flush_denormal(True)
    settings = FineTuning(folder, str(Path(folder, "banking77-test.csv")), learning_rate=LEARNING_RATE)
    job = load("minilm", seed=seed, fine_tuning=settings)
    losses, seconds = [], []
    start = time.perf_counter()
    with WavesLoop(job) if system == "Wavelet" else PlainLoop(job) as loop:
        for batch in itertools.islice(job.loader, steps):
            losses.append(loop.step(batch)())
            seconds.append(time.perf_counter() - start)
        checks = loop.engine.runtime.check_seconds if system == "Wavelet" else 0.0
    run = {"system": system, "seed": seed, "peak_resident_bytes": peak_resident_bytes(), "check_seconds": checks}
    run["threads"] = torch.get_num_threads()
    return {**run, "accuracy": job.evaluate().accuracy, "seconds": seconds, "losses": losses}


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
        label = describe(system, runs) if run["seed"] == 0 else None
        axes.plot(run["seconds"], smooth, color=COLORS[system], linewidth=1.2, label=label)
    axes.set_title(f"MiniLM on Banking77: {len(losses)} steps, a line for each timed run")
    axes.set(xlabel="wall time (s)", ylabel=f"training loss, mean of {SMOOTHING} steps", xlim=(0, None), ylim=(0, None))
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(path, dpi=130)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="with banking77-train.csv and banking77-test.csv")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--steps", type=int, help="stop before the epoch ends")
    parser.add_argument("--out", type=Path, default=Path(__file__).parent, help="for results.json and accuracy.png")
    given = parser.parse_args()
    target = JsonFile(given.out / "results.json", force=True)
    environment = {name: value for name, value in os.environ.items() if name not in (VARIABLE, "LD_PRELOAD")}
    runs = []

    def turn(system: str, seed: int) -> None:
        run = scripts.call(train, environment, system=system, seed=seed, folder=given.folder, steps=given.steps)
        runs.append(run)
        target.write({"machine": machine(), "versions": versions(), "learning_rate": LEARNING_RATE, "runs": runs})
        seconds, memory = run["seconds"][-1], run["peak_resident_bytes"] / 2**20
        cost = f"{seconds:.0f} s ({run['check_seconds'] / seconds:.1%} in checks), {memory:.0f} MiB"
        print(f"seed {seed}, {system}: accuracy {run['accuracy']:.2%}, {cost}", flush=True)

    take_turns(COLORS, given.seeds, turn)
    plot(runs, given.out / "accuracy.png")
    print(*(describe(system, runs) for system in COLORS), sep="\n")


if __name__ == "__main__":
    scripts.run_script(main)
