"""The default's speed and memory in this tree, relative to an earlier commit's.

python benchmarks/speed/last_release/run.py COMMIT DATA [--cases minilm dpo] [--json FILE]
python benchmarks/speed/last_release/run.py COMMIT DATA --start [--cases minilm]  # the first two steps
python benchmarks/speed/last_release/run.py COMMIT . --cases resnet18 yolo  # images need no data
python benchmarks/speed/last_release/run.py COMMIT DATA --bf16 --cases minilm lora  # both under bf16 autocast
python benchmarks/speed/last_release/run.py HEAD DATA --wheel FILE --json FILE  # packaged kernels over those built here

DATA holds the data files, and COMMIT is 0.8.0's or a later one. Each system gets a fresh process and the same batches,
and they take turns. The first turn is no round. Memory is the resident peak up to the last round.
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
from typing import Any

import torch

import wavelet
from wavelet.jobs import FineTuning, load, suite
from wavelet.jobs.loops import WavesLoop
from wavelet.tools.bench.bf16 import in_bf16
from wavelet.tools.bench.scripts import print_markdown, spread
from wavelet.tools.bench.turns import speedups

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import image_jobs
from helpers.harness import read_cases, run_script, store_case
from helpers.trainer_cases import CASES
from helpers.trainer_sides import TrainerSide, run_sides

FIRST_STEPS = 2
TRAINERS = "trainer", "sft-lora", "dpo"
IMAGE_JOBS = image_jobs.JOBS | image_jobs.SMALL | image_jobs.LIGHT | image_jobs.WITH_VIEWS
BUDGET = "budget"
"""A case for ``--start``: DistilBERT, with the batch size and the budget of ``benchmarks/memory/budgets``."""


def own_loop(
    name: str, side: TrainerSide, batch_size: int | None = None, *, bf16: bool = False, **options: Any
) -> None:
    """Train a pretrained job."""
    torch.set_flush_denormal(True)
    job = load(name, seed=0, batch_size=batch_size, fine_tuning=FineTuning(str(side.data)))
    side.run(WavesLoop(in_bf16(job) if bf16 else job, **options), iter(wavelet.LoaderPosition(job.loader)))


def on_images(job: image_jobs.ImageJob, side: TrainerSide) -> None:
    torch.set_flush_denormal(True)
    model, batches = job.build(), list(job.batches(side.steps))
    with wavelet.Wavelet(model, image_jobs.sgd(model), job.loss) as engine:
        side.wait()
        for batch in batches:
            side.stepped(engine.step(batch).loss, engine)


def train(side: dict[str, Any], case: str, bf16: bool = False) -> None:
    """The worker of one system."""
    if case in suite.JOBS:
        own_loop(case, TrainerSide.begin(side), bf16=bf16)
    elif case in IMAGE_JOBS:
        on_images(IMAGE_JOBS[case], TrainerSide.begin(side))
    elif case == BUDGET:
        own_loop("distilbert", TrainerSide.begin(side), batch_size=320, budget="1.3GiB")
    else:
        CASES[case][1](TrainerSide.begin(side))


def steps_per_round(case: str) -> int:
    if case in IMAGE_JOBS:
        return FIRST_STEPS
    return suite.JOBS[case].steps if case in suite.JOBS else CASES[case][2]


def measure(case: str, sources: dict[str, str | None], data: Path, rounds: int, *, bf16: bool) -> dict[str, Any]:
    reports = run_sides(train, sources, data, 1 + rounds, steps_per_round(case), case=case, bf16=bf16)
    before, now = ([report["seconds"] for report in reports[name][1:]] for name in ("before", "now"))
    return {
        "speeds": speedups(now, over=before),
        "memory": reports["now"][-1]["peak_bytes"] / reports["before"][-1]["peak_bytes"],
        "rounds": reports,
    }


def measure_start(case: str, sources: dict[str, str | None], data: Path, rounds: int) -> dict[str, list[float]]:
    """Return each system's seconds for the first two steps. Each round has new processes."""
    seconds: dict[str, list[float]] = {name: [] for name in sources}
    for number in range(rounds):
        in_turn = dict(reversed(sources.items())) if number % 2 else sources
        for name, reports in run_sides(train, in_turn, data, 1, FIRST_STEPS, case=case).items():
            seconds[name].append(FIRST_STEPS * reports[0]["seconds"])
        print(f"{case}:", *(f"{name} {times[-1]:.1f} s" for name, times in seconds.items()), flush=True)
    return seconds


def report_start(stored: dict[str, Any], commit: str) -> None:
    """Print the cases that were compared with this commit."""
    rows, ratios = [], []
    for name, case in stored.items():
        if case["before"] == commit:
            before, now = case["seconds"]["before"], case["seconds"]["now"]
            ratios.append(speedups(before, over=now))
            rows.append([f"`{name}`", spread(before), spread(now), spread(ratios[-1])])
    rows.append(["Geometric mean", "", "", f"{statistics.geometric_mean(map(statistics.median, ratios)):.2f}"])
    print_markdown("Seconds of the first two steps", ["Case", "Before", "Now", "Now over before"], rows)


def search_path_with(folder: str) -> str:
    return os.pathsep.join(filter(None, [folder, os.environ.get("PYTHONPATH")]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit")
    parser.add_argument("data", type=Path)
    parser.add_argument(
        "--cases", nargs="+", choices=[*suite.JOBS, *CASES, *IMAGE_JOBS, BUDGET], default=[*suite.IN_MEAN, *TRAINERS]
    )
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument("--json", type=Path, help="by default results.json or start.json beside this script")
    parser.add_argument("--start", action="store_true", help="time only the first two steps")
    parser.add_argument("--bf16", action="store_true", help="train the pretrained jobs under bf16 autocast")
    parser.add_argument("--wheel", type=Path, help="measure this wheel of Wavelet in place of this tree")
    given = parser.parse_args()
    if BUDGET in given.cases and not given.start:
        parser.error(f"the case {BUDGET} needs --start")
    if given.bf16 and (given.start or not set(given.cases) <= set(suite.JOBS)):
        parser.error("--bf16 needs --cases with pretrained jobs, and does not work with --start")
    path = given.json or Path(__file__).with_name("start.json" if given.start else "results.json")
    with tempfile.TemporaryDirectory() as folder:
        archive = ["git", "archive", "-o", f"{folder}/tree.zip", given.commit, "src"]
        subprocess.run(archive, check=True, cwd=Path(__file__).parents[3])
        shutil.unpack_archive(f"{folder}/tree.zip", folder)
        sources = {"before": search_path_with(f"{folder}/src"), "now": ""}
        if given.wheel:
            shutil.unpack_archive(given.wheel, f"{folder}/wheel", "zip")
            sources["now"] = search_path_with(f"{folder}/wheel")
        if given.start:
            for case in given.cases:
                seconds = measure_start(case, sources, given.data, given.rounds)
                store_case(path, case, {"before": given.commit, "seconds": seconds})
            report_start(read_cases(path), given.commit)
            return
        for case in given.cases:
            found = measure(case, sources, given.data, given.rounds, bf16=given.bf16)
            way = {"before": given.commit, "bf16": given.bf16}
            store_case(path, case, {**way, **found})
            print(f"{case}: {found['rounds']['now'][-1]['schedule']}", flush=True)
    report(read_cases(path), given.commit, bf16=given.bf16)


def report(stored: dict[str, Any], commit: str, *, bf16: bool) -> None:
    """Print the cases that were compared with this commit, and in this precision."""
    cases = {name: case for name, case in stored.items() if (case["before"], case.get("bf16", False)) == (commit, bf16)}
    rows = [[f"`{name}`", spread(case["speeds"]), f"{case['memory']:.2f}"] for name, case in cases.items()]
    speed = statistics.geometric_mean(statistics.median(case["speeds"]) for case in cases.values())
    memory = statistics.geometric_mean(case["memory"] for case in cases.values())
    rows.append(["Geometric mean", f"{speed:.2f}", f"{memory:.2f}"])
    print_markdown(f"Relative to {commit}", ["Case", "Speed", "Memory"], rows)


if __name__ == "__main__":
    run_script(main)
