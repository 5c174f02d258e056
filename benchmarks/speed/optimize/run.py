"""A tuned plain loop with `wavelet.optimize`, beside the same loop without it and beside the engine.

python benchmarks/speed/optimize/run.py [DATA] [--cases minilm resnet50] [--rounds 6]

DATA holds the data files of the text jobs. Without it, the script prints the stored results. Each system gets a fresh
process with the pool allocator and the same batches, and they take turns. The first three turns are no round.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

import wavelet
from wavelet.devices.allocator import install_pool
from wavelet.jobs import Job, suite
from wavelet.tools.bench.paired.building import build_loop
from wavelet.tools.bench.paired.named_loops import LOOPS
from wavelet.tools.bench.scripts import print_markdown, spread
from wavelet.tools.bench.turns import speedups

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness
from helpers.best_peer import Systems, summary_of
from helpers.image_jobs import JOBS, SMALL, sgd
from helpers.trainer_sides import TrainerSide, run_sides
from speed.text import run as text

TUNED, OPTIMIZED, ENGINE = "Tuned", "optimize", "Engine"
UNSPLIT = "Unsplit engine"
"""Only in results of 0.8.0, whose default engine split the batches of the text jobs."""
LOOP_OF = {TUNED: LOOPS["tuned"], OPTIMIZED: LOOPS["tuned"], ENGINE: LOOPS["default"]}
IMAGE_JOBS = JOBS | SMALL
CASES = *text.CASES, *IMAGE_JOBS
FIRST_TURNS = 3
RESULTS = Path(__file__).with_name("results.json")


def job_and_batches(case: str, side: TrainerSide) -> tuple[Job, Iterator[Any]]:
    if case not in IMAGE_JOBS:
        job, batches = text.job_and_batches(case, side.data, is_tuned=True)
        return job, (batch for batch, _ in zip(batches, range(side.steps), strict=False))
    torch.set_flush_denormal(True)
    install_pool()
    images = IMAGE_JOBS[case]
    model = images.build()
    return Job(model, sgd(model), images.loss, [], samples_per_batch=images.batch_size), images.batches(side.steps)


def train(side: dict[str, Any], case: str) -> None:
    """The worker of one system."""
    turns = TrainerSide.begin(side)
    job, batches = job_and_batches(case, turns)
    if turns.name == OPTIMIZED:
        wavelet.optimize(job.model)
    turns.run(build_loop(LOOP_OF[turns.name], job), batches)


def measure(case: str, data: Path, rounds: int) -> dict[str, Any]:
    if case in IMAGE_JOBS:
        steps_per_turn, turns_per_round = IMAGE_JOBS[case].steps_per_turn, 1
    else:
        steps_per_turn, turns_per_round = 1, suite.JOBS[case].steps if case in suite.JOBS else 1
    reports = run_sides(
        train, dict.fromkeys(LOOP_OF), data, FIRST_TURNS + rounds * turns_per_round, steps_per_turn, case=case
    )
    sizes = {"steps_per_turn": steps_per_turn, "first_turns": FIRST_TURNS, "turns_per_round": turns_per_round}
    return {"systems": {name: summary_of(turns, **sizes) for name, turns in reports.items()}}


def print_table(title: str, jobs: Mapping[str, Systems]) -> None:
    memory_of = UNSPLIT if all(UNSPLIT in systems for systems in jobs.values()) else ENGINE
    rows, medians = [], []
    for name, systems in jobs.items():
        ours = systems[OPTIMIZED]
        over_tuned, over_engine = (speedups(ours["rounds"], over=systems[other]["rounds"]) for other in (TUNED, ENGINE))
        at_start = sum(systems[TUNED]["steps"][:3]) / sum(ours["steps"][:3])
        memory = [ours["peak_bytes"] / systems[other]["peak_bytes"] for other in (TUNED, memory_of)]
        medians.append([statistics.median(over_tuned), at_start, statistics.median(over_engine), *memory])
        rows.append(
            [
                f"`{name}`",
                spread(over_tuned),
                f"{at_start:.2f}",
                spread(over_engine),
                *(f"{ratio:.2f}" for ratio in memory),
            ]
        )
    if rows:
        means = [f"{statistics.geometric_mean(column):.2f}" for column in zip(*medians, strict=True)]
        speeds = "Over the tuned loop", "In the first three steps", "Over the engine"
        headings = ["Job", *speeds, "Memory over the tuned loop's", f"Over the {memory_of.lower()}'s"]
        print_markdown(title, headings, [*rows, ["Geometric mean", *means]])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", nargs="?", type=Path)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--json", type=Path, default=RESULTS)
    given = parser.parse_args()
    for case in given.cases if given.data else ():
        harness.store_case(given.json, case, measure(case, given.data, given.rounds))
    stored = harness.read_cases(given.json)
    for title, cases in ("Text jobs", text.CASES), ("Image jobs", IMAGE_JOBS):
        print_table(title, {name: stored[name]["systems"] for name in cases if name in stored})


if __name__ == "__main__":
    harness.run_script(main)
