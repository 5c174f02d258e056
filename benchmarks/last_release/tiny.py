"""The speed of a step of a tiny model in this tree, relative to an earlier commit's. It shows the engine's own Python.

python benchmarks/last_release/tiny.py COMMIT

Each tree trains in a process of its own, and they take turns in alternating order.
"""

from __future__ import annotations

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from wavelet.tools.bench.scripts import run_script

ROOT = Path(__file__).parents[2]
NUM_STARTS = 4
"""A process keeps its luck with the layout of its memory, so both are started several times."""
NUM_ROUNDS = 8
WORKER = """
import sys, time, torch, wavelet
from torch import nn

model = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 10))
batch = torch.randn(32, 32), torch.randint(10, (32,))
optimizer = torch.optim.AdamW(model.parameters())
engine = wavelet.Wavelet(model, optimizer, lambda model, batch: nn.functional.cross_entropy(model(batch[0]), batch[1]))
for _ in sys.stdin:
    started = time.perf_counter()
    for _ in range(1000):
        engine.step(batch)
    print(time.perf_counter() - started, flush=True)
"""
"""Trains for one round at each line that it reads. It uses only what every release has."""


def start(source: Path) -> subprocess.Popen[str]:
    environment = {**os.environ, "PYTHONPATH": str(source)}
    command = [sys.executable, "-c", WORKER]
    return subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def round_seconds(worker: subprocess.Popen[str]) -> float:
    assert worker.stdin is not None
    assert worker.stdout is not None
    print(file=worker.stdin, flush=True)
    return float(worker.stdout.readline())


def paired_speeds(earlier: Path) -> list[float]:
    """Return this tree's relative speed in each round but the first, which warms up."""
    speeds = []
    with start(earlier) as before, start(ROOT / "src") as now:
        for number in range(1 + NUM_ROUNDS):
            order = (before, now) if number % 2 else (now, before)
            seconds = {worker: round_seconds(worker) for worker in order}
            speeds.append(seconds[before] / seconds[now])
    return speeds[1:]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit")
    commit = parser.parse_args().commit
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["git", "archive", "-o", f"{folder}/tree.zip", commit, "src"], check=True, cwd=ROOT)
        shutil.unpack_archive(f"{folder}/tree.zip", folder)
        speeds = [speed for _ in range(NUM_STARTS) for speed in paired_speeds(Path(folder, "src"))]
    low, median, high = statistics.quantiles(speeds)
    print(f"Relative to {commit}: {median:.3f}, with quartiles {low:.3f} and {high:.3f} over {len(speeds)} rounds")


if __name__ == "__main__":
    run_script(main)
