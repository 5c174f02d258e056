"""Times a plain loop under the launcher's patch with this tree's source and with an earlier commit's.

python benchmarks/overhead/release/run.py DATA [--commit 06d2c246] [--cases minilm ...] [--steps 40]

Each source has a process, and the two take turns step by step on the same batches, with the same installed libraries.
A step's time has no loading of its batch. Before the first job, each source compiles its kernels and its bytecode.
"""

import argparse
import itertools
import os
import subprocess
import sys
import tarfile
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import torch

import wavelet
from wavelet._utils.turns import speedups, take_turns
from wavelet.jobs import FineTuning, load
from wavelet.jobs.catalogue import BENCHMARK, JOBS
from wavelet.tools.bench.launch import Workers, pause
from wavelet.tools.bench.scripts import print_markdown, spread

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness

RESULTS = Path(__file__).with_name("results.json")
ROOT = harness.BENCHMARKS.parent
RELEASE = "06d2c246"
"""The commit of 0.9.0."""
NUM_FIRST_STEPS = 3
WARM_UPS = "minilm", "resnet50"
"""Between them, these jobs use all kernels."""
EARLIER, NOW = "earlier", "now"
COLUMNS = "Job", "Steps", "Speed over all steps", "Over the first three", "Of one later step"


def train(name: str, data: str) -> None:
    """Run a step in each turn."""
    job = load(name, fine_tuning=FineTuning(data))
    wavelet.patch()
    job.model.train()
    pause("ready")
    for batch in itertools.chain.from_iterable(itertools.repeat(job.loader)):
        began = time.perf_counter()
        loss = job.loss(job.model, batch)
        (loss if isinstance(loss, torch.Tensor) else loss["loss"]).backward()
        if job.clip_grad_norm:
            torch.nn.utils.clip_grad_norm_(job.model.parameters(), job.clip_grad_norm)
        job.optimizer.step()
        job.optimizer.zero_grad()
        pause("step", seconds=time.perf_counter() - began)


def source_of(commit: str, folder: Path) -> Path:
    archive = folder / "source.tar"
    subprocess.run(["git", "-C", ROOT, "archive", "--output", archive, commit, "src"], check=True)
    with tarfile.open(archive) as files:
        files.extractall(folder, filter="data")
    return folder / "src"


def measure(sources: dict[str, Path], name: str, data: str, num_steps: int) -> dict[str, list[float]]:
    with ExitStack() as stack:
        workers = {}
        for system, source in sources.items():
            environment = os.environ | {"PYTHONPATH": str(source), "PYTHONDONTWRITEBYTECODE": ""}
            launch = harness.launch_of(train, environment, name=name, data=data)
            workers[system] = stack.enter_context(Workers([launch]))
        for worker in workers.values():
            worker.receive()
        return take_turns(workers, num_steps, lambda system, _: workers[system].turn()[0]["seconds"])


def row_of(name: str, earlier: list[float], now: list[float]) -> list[str]:
    first = sum(earlier[:NUM_FIRST_STEPS]) / sum(now[:NUM_FIRST_STEPS])
    later = speedups(now[NUM_FIRST_STEPS:], over=earlier[NUM_FIRST_STEPS:])
    return [name, str(len(now)), f"{sum(earlier) / sum(now):.2f}", f"{first:.2f}", spread(later)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data")
    parser.add_argument("--commit", default=RELEASE)
    parser.add_argument("--cases", nargs="+", choices=JOBS, default=BENCHMARK)
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--json", type=Path, default=RESULTS)
    given = parser.parse_args()
    if given.steps <= NUM_FIRST_STEPS:
        parser.error(f"--steps must be more than {NUM_FIRST_STEPS}")
    with tempfile.TemporaryDirectory() as folder:
        sources = {EARLIER: source_of(given.commit, Path(folder)), NOW: ROOT / "src"}
        for name in WARM_UPS:
            measure(sources, name, given.data, NUM_FIRST_STEPS)
        for name in given.cases:
            seconds = measure(sources, name, given.data, given.steps)
            harness.store_case(given.json, name, {"earlier_commit": given.commit, **seconds})
    rows = [row_of(name, case[EARLIER], case[NOW]) for name, case in harness.read_cases(given.json).items()]
    print_markdown("Speed over the earlier commit's", COLUMNS, rows)


if __name__ == "__main__":
    harness.run_script(main)
