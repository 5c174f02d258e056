"""Times a plain loop under the launcher's patch with this tree's source and with an earlier commit's.

python benchmarks/overhead/release/run.py DATA [--commit 06d2c246] [--cases minilm ...] [--steps 40 | --starts 4]

Each source has a process, and the two take turns step by step on the same batches, with the same installed libraries.
A step's time has no loading of its batch. Before the first job, each source compiles its kernels and its bytecode.
With --starts, only the first three steps are timed, in that many new pairs of processes, which take turns to begin.
"""

import argparse
import os
import subprocess
import sys
import tarfile
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from timed_loop import train

from wavelet._utils.turns import speedup_of_medians, speedups, take_turns
from wavelet.jobs.catalogue import BENCHMARK, JOBS
from wavelet.tools.bench.launch import Launch, Workers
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
FIRST_RESULTS = Path(__file__).with_name("first_steps.json")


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
            path = os.pathsep.join(map(str, (source, Path(__file__).resolve().parent)))
            environment = os.environ | {"PYTHONPATH": path, "PYTHONDONTWRITEBYTECODE": ""}
            launch = Launch(partial(train, name, data), environment)
            workers[system] = stack.enter_context(Workers([launch]))
        for worker in workers.values():
            worker.receive()
        return take_turns(workers, num_steps, lambda system, _: workers[system].turn()[0]["seconds"])


def measure_starts(sources: dict[str, Path], name: str, data: str, num_starts: int) -> dict[str, list[float]]:
    """Return the time of each start's first steps. The order alternates, so that neither source is favoured."""
    totals: dict[str, list[float]] = {system: [] for system in sources}
    for _ in range(num_starts):
        for system, seconds in measure(sources, name, data, NUM_FIRST_STEPS).items():
            totals[system].append(sum(seconds))
        sources = dict(reversed(sources.items()))
    return totals


def row_of(name: str, earlier: list[float], now: list[float]) -> list[str]:
    later = speedups(now[NUM_FIRST_STEPS:], over=earlier[NUM_FIRST_STEPS:])
    return [name, str(len(now)), f"{sum(earlier) / sum(now):.2f}", spread(later)]


def row_of_starts(name: str, earlier: list[float], now: list[float]) -> list[str]:
    return [name, str(len(now)), f"{speedup_of_medians(now, over=earlier):.2f}", spread(speedups(now, over=earlier))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data")
    parser.add_argument("--commit", default=RELEASE)
    parser.add_argument("--cases", nargs="+", choices=JOBS, default=BENCHMARK)
    lengths = parser.add_mutually_exclusive_group()
    lengths.add_argument("--steps", type=int, default=40)
    lengths.add_argument("--starts", type=int)
    parser.add_argument("--json", type=Path)
    given = parser.parse_args()
    if given.steps <= NUM_FIRST_STEPS:
        parser.error(f"--steps must be more than {NUM_FIRST_STEPS}")
    if given.starts:
        path, timed, count, row = given.json or FIRST_RESULTS, measure_starts, given.starts, row_of_starts
        columns = "Job", "Starts", "Median first three steps", "Those of one start"
    else:
        path, timed, count, row = given.json or RESULTS, measure, given.steps, row_of
        columns = "Job", "Steps", "All steps", "One later step"
    with tempfile.TemporaryDirectory() as folder:
        sources = {EARLIER: source_of(given.commit, Path(folder)), NOW: ROOT / "src"}
        for name in WARM_UPS:
            measure(sources, name, given.data, 1)
        for name in given.cases:
            harness.store_case(path, name, {"earlier_commit": given.commit, **timed(sources, name, given.data, count)})
    rows = [row(name, case[EARLIER], case[NOW]) for name, case in harness.read_cases(path).items()]
    print_markdown("Speed over the earlier commit's", columns, rows)


if __name__ == "__main__":
    harness.run_script(main)
