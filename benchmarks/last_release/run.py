"""The default's speed in this tree, relative to an earlier commit's, and what its gradient checks cost.

python benchmarks/last_release/run.py COMMIT DATA [--cases minilm dpo] [--json FILE]

DATA holds the data files. Both trees get a fresh process and the same batches, and take turns. The time of checks is
taken out of the rounds, and charged at its share of a run of 300 steps. For the pretrained jobs, those checks are
made on 300 batches of the job's data. For the trainers, the last check that ran is counted again for batch 64.
"""

from __future__ import annotations

import argparse
import itertools
import json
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
from wavelet.tools.bench.scripts import print_markdown, run_script, spread
from wavelet.tools.bench.turns import speedups
from wavelet.tools.report.machine import machine, versions

sys.path.insert(0, str(Path(__file__).parents[1]))

from trainers import run as trainers

RUN_STEPS = 300
TRAINERS = "trainer", "sft-lora", "dpo"


def own_loop(name: str, side: trainers.TrainerSide) -> None:
    """Train a pretrained job. Its last turn makes the checks of the remaining batches, without training on them."""
    torch.set_flush_denormal(True)
    job = load(name, seed=0, fine_tuning=FineTuning(str(side.data)))
    batches = itertools.islice(wavelet.LoaderPosition(job.loader), RUN_STEPS)
    engine: Any = wavelet.Wavelet(job.model, job.optimizer, job.loss, clip_grad_norm=1.0)
    trained = list(itertools.islice(batches, side.steps - side.per_round))
    side.wait()
    for batch in trained:
        side.stepped(engine.step(batch).loss, engine)
    for batch in batches:
        if hasattr(engine.runtime, "check_without_training"):
            engine.runtime.check_without_training(batch)
        elif verdict := engine.runtime._runner.choose(batch, is_last=True, accumulates=False).verdict:  # up to 78ecc17
            verdict.seen += 1
    for _ in range(side.per_round):
        side.stepped(0.0, engine)


def train(side: dict[str, Any], case: str) -> None:
    """The worker of one tree."""
    if case in suite.JOBS:
        own_loop(case, trainers.TrainerSide.begin(side))
    else:
        trainers.train_case(side, case)


def charged(reports: list[Any], per_round: int, *, is_complete: bool) -> tuple[list[float], float]:
    """Return the seconds of a step in each round but the first, checks included, and the share of the checks."""
    checks = [after - before for before, after in itertools.pairwise([0, *(each["check_seconds"] for each in reports)])]
    in_run = sum(checks) + (0 if is_complete else next(filter(None, reversed(checks)), 0))
    rounds = list(zip(reports, checks, strict=True))[1 : -1 if is_complete else None]
    steps = [each["seconds"] - seconds / per_round + in_run / RUN_STEPS for each, seconds in rounds]
    return steps, in_run / RUN_STEPS / statistics.fmean(steps)


def measure(case: str, source: str, data: Path, rounds: int) -> dict[str, Any]:
    is_job = case in suite.JOBS
    per_round = suite.JOBS[case].steps if is_job else trainers.CASES[case][2]
    reports = trainers.run_sides(train, {"before": source, "now": ""}, data, rounds + 1 + is_job, per_round, case=case)
    (before, old_share), (now, share) = (charged(each, per_round, is_complete=is_job) for each in reports.values())
    return {
        "speeds": speedups(now, over=before),
        "check_shares": {"before": old_share, "now": share},
        "same_schedules": [each["schedule"].partition(":")[0] for each in reports["before"]]
        == [each["schedule"].partition(":")[0] for each in reports["now"]],
        "rounds": reports,
    }


def share_harness(earlier: Path) -> None:
    """Give an earlier tree the same jobs and the same harness, which import the library under its paths."""
    from wavelet._moved import PATHS  # not at the top, since the earlier tree imports this script too

    is_regrouped = (earlier / "tools").exists()
    shared = ("jobs", "tools") if is_regrouped else ("jobs", "tools", "_utils")
    renamed = {new: old for old, new in PATHS.items() if not (is_regrouped or new.startswith(shared))}
    for package in shared:
        shutil.copytree(Path(wavelet.__file__).parent / package, earlier / package, dirs_exist_ok=True)
        for file in (earlier / package).rglob("*.py"):
            text = file.read_text("utf-8")
            for new in sorted(renamed, key=len, reverse=True):
                text = text.replace(f"from wavelet.{new}", f"from wavelet.{renamed[new]}")
            file.write_text(text, "utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit")
    parser.add_argument("data", type=Path)
    parser.add_argument(
        "--cases", nargs="+", choices=[*suite.JOBS, *trainers.CASES], default=[*suite.IN_MEAN, *TRAINERS]
    )
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument("--json", type=Path)
    given = parser.parse_args()
    cases, rows = {}, []
    with tempfile.TemporaryDirectory() as folder:
        archive = ["git", "archive", "-o", f"{folder}/tree.zip", given.commit, "src"]
        subprocess.run(archive, check=True, cwd=Path(__file__).parents[2])
        shutil.unpack_archive(f"{folder}/tree.zip", folder)
        share_harness(Path(folder, "src", "wavelet"))
        for case in given.cases:
            found = cases[case] = measure(case, f"{folder}/src", given.data, given.rounds)
            shares = (f"{each:.1%}" for each in found["check_shares"].values())
            rows.append([f"`{case}`", spread(found["speeds"]), *shares, "yes" if found["same_schedules"] else "no"])
            print(*rows[-1], found["rounds"]["now"][-1]["schedule"], flush=True)
    print_markdown(f"Relative to {given.commit}", ["Case", "Speed", "Checks before", "Checks", "Same schedules"], rows)
    if set(suite.IN_MEAN) <= cases.keys():
        mean = statistics.geometric_mean(statistics.median(cases[each]["speeds"]) for each in suite.IN_MEAN)
        print(f"Geometric mean over {', '.join(suite.IN_MEAN)}: {mean:.2f}")
    if given.json:
        results = {"commit": given.commit, "machine": machine(), "versions": versions(), "cases": cases}
        given.json.write_text(json.dumps(results, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    run_script(main)
