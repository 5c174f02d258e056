"""The emulated link of `wavelet bench --demo-waves` against a shaped link of the same rate.

    python benchmarks/papers/two_hosts/emulation.py --runs 3

Each run is the demo, and then the same turns on two namespace hosts, with unmodified gloo.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from helpers import harness
from papers.two_hosts.link import AdjustableLink
from wavelet.jobs.suite import DEMO
from wavelet.tools.bench.scripts import print_markdown, spread
from wavelet.tools.bench.turns import speedup_of_medians
from wavelet.tools.bench.two_ranks.demo import BATCH_SIZE, THREADS, TITLES, DemoTask, compare, run_demo
from wavelet.tools.bench.worker import set_up_process

RESULTS = Path(__file__).with_name("emulation.json")
COLUMNS = (
    "System",
    "Speed over `python`",
    "Speed over `wavelet run`",
    "Seconds per batch",
    "Those over the shaped link's",
)
TASK = DemoTask(DEMO, batch_size=BATCH_SIZE)
Seconds = dict[str, list[float]]


def seconds_of(systems: dict[str, list[dict[str, Any]]]) -> Seconds:
    return {name: [turn["seconds"] for turn in turns] for name, turns in systems.items()}


def shaped_rank(name: str, path: str, rate: int, bucket_mb: float, emulated: Seconds) -> None:
    """Repeat the demo's turns over the shaped link, and store both."""
    set_up_process("cpu", THREADS)
    shaped = seconds_of(compare(TASK, TASK.training(), AdjustableLink(), rate, bucket_mb))
    harness.store_case(path, name, {"bits_per_second": rate, "emulated": emulated, "shaped": shaped})


def measure(num_runs: int, path: Path) -> None:
    path.unlink(missing_ok=True)
    for number in range(1, 1 + num_runs):
        found = run_demo(TASK, lambda event: None)
        link = {"rate": found["bits_per_second"], "bucket_mb": found["bucket_mb"]}
        emulated = seconds_of(found["systems"])
        if not harness.run_ranks(shaped_rank, None, name=f"run {number}", path=str(path), emulated=emulated, **link):
            raise SystemExit(f"Run {number} failed over the shaped link.")


def table_of(path: Path) -> list[list[str]]:
    """Return a row for each system. As in the demo, a run compares median times. A cell has the runs' spread."""
    runs = harness.read_cases(path).values()

    def ratios(name: str, other: str, link: str) -> list[float]:
        return [speedup_of_medians(run["emulated"][name], over=run[link][other]) for run in runs]

    return [
        [
            title,
            spread(ratios(name, "ddp", "emulated")) if name != "ddp" else "–",
            spread(ratios(name, "default", "emulated")) if name not in ("ddp", "default") else "–",
            spread([statistics.median(run["emulated"][name]) for run in runs]),
            spread([1 / speed for speed in ratios(name, name, "shaped")]),
        ]
        for name, title in TITLES.items()
    ]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--json", type=Path, default=RESULTS)
    given = parser.parse_args(arguments)
    measure(given.runs, given.json)
    print_markdown("The demo, and its step over that of the shaped link", COLUMNS, table_of(given.json))


if __name__ == "__main__":
    harness.run_script(main)
