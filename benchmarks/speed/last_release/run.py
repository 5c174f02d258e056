"""The default's speed and memory in this tree, relative to an earlier commit's.

python benchmarks/speed/last_release/run.py COMMIT DATA [--cases minilm dpo] [--between-checks] [--json FILE]
python benchmarks/speed/last_release/run.py COMMIT DATA --start [--cases minilm]  # the first two steps, with checks
python benchmarks/speed/last_release/run.py COMMIT . --between-checks --cases resnet18 yolo  # images need no data
python benchmarks/speed/last_release/run.py COMMIT DATA --bf16 --cases minilm lora  # both under bf16 autocast
python benchmarks/speed/last_release/run.py HEAD DATA --wheel FILE --json FILE  # packaged kernels over those built here

DATA holds the data files. Each system gets a fresh process and the same batches, and they take turns. The time of
checks and audits is taken out of the rounds, and charged at its share of a run of 300 steps. For the pretrained jobs,
they are made on 300 batches of the job's data. For the others, the last that ran is counted again for batch 64.
Memory is the resident peak up to the last round, which includes the first checks and audits.
"""

from __future__ import annotations

import argparse
import itertools
import os
import re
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
from wavelet.tools.bench.paired.named_loops import RUN_STEPS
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
PATHS_BEFORE_0_8 = {
    "batch": "waves.batch",
    "devices.available_memory": "waves.memory.available",
    "engine.evaluation": "engine.synchronous.evaluation",
    "model": "waves",
    "optimizations": "waves",
    "safety.checks": "waves.checks",
    "safety.state": "waves.checks",
}
"""The earlier paths of the internal modules that the harness imports, which have no aliases."""


def own_loop(
    name: str, side: TrainerSide, run_steps: int, batch_size: int | None = None, *, bf16: bool = False, **options: Any
) -> None:
    """Train a pretrained job. Its last turn makes the checks of the remaining batches, without training on them."""
    torch.set_flush_denormal(True)
    job = load(name, seed=0, batch_size=batch_size, fine_tuning=FineTuning(str(side.data)))
    loop = WavesLoop(in_bf16(job) if bf16 else job, **options)
    engine = loop.engine
    batches = iter(wavelet.LoaderPosition(job.loader))
    trained = list(itertools.islice(batches, side.steps - side.per_round))
    side.wait()
    for batch in trained:
        side.stepped(loop.step(batch)(), engine)
    for batch in itertools.islice(batches, max(0, run_steps - len(trained))):
        check_without_training(engine.runtime, batch)
    for _ in range(side.per_round):
        side.stepped(0.0, engine)


def on_images(job: image_jobs.ImageJob, side: TrainerSide) -> None:
    torch.set_flush_denormal(True)
    model, batches = job.build(), list(job.batches(side.steps))
    with wavelet.Wavelet(model, image_jobs.sgd(model), job.loss) as engine:
        side.wait()
        for batch in batches:
            side.stepped(engine.step(batch).loss, engine)


def check_without_training(runtime: Any, batch: Any) -> None:
    if hasattr(runtime, "check_without_training"):
        runtime.check_without_training(batch)
    elif verdict := runtime._runner.choose(batch, is_last=True, accumulates=False).verdict:  # up to 78ecc17
        verdict.seen += 1


def train(side: dict[str, Any], case: str, run_steps: int, bf16: bool = False) -> None:
    """The worker of one system."""
    if case in suite.JOBS:
        own_loop(case, TrainerSide.begin(side), run_steps, bf16=bf16)
    elif case in IMAGE_JOBS:
        on_images(IMAGE_JOBS[case], TrainerSide.begin(side))
    elif case == BUDGET:
        own_loop("distilbert", TrainerSide.begin(side), run_steps, batch_size=320, budget="1.3GiB")
    else:
        CASES[case][1](TrainerSide.begin(side))


def summary_of(reports: list[Any], per_round: int, *, is_job: bool, charges: bool) -> dict[str, Any]:
    """Return the seconds of a step in each round but the first, the share of the checks in them, and the memory."""
    totals = [0, *(report.get("check_seconds", 0) for report in reports)]
    checks = [after - before for before, after in itertools.pairwise(totals)]
    in_run = sum(checks) + (0 if is_job else next(filter(None, reversed(checks)), 0))
    per_step = in_run / RUN_STEPS if charges else 0
    rounds = list(zip(reports, checks, strict=True))[1 : -1 if is_job else None]
    steps = [report["seconds"] - seconds / per_round + per_step for report, seconds in rounds]
    last_report, _ = rounds[-1]
    return {"steps": steps, "check_share": per_step / statistics.fmean(steps), "peak_bytes": last_report["peak_bytes"]}


def steps_per_round(case: str) -> int:
    if case in IMAGE_JOBS:
        return FIRST_STEPS  # so that the first turn, which is no round, has both audits
    return suite.JOBS[case].steps if case in suite.JOBS else CASES[case][2]


def measure(
    case: str, sources: dict[str, str | None], data: Path, rounds: int, *, charges: bool, bf16: bool
) -> dict[str, Any]:
    is_job = case in suite.JOBS
    per_round = steps_per_round(case)
    run_steps = RUN_STEPS if charges else 0
    reports = run_sides(train, sources, data, rounds + 1 + is_job, per_round, case=case, run_steps=run_steps, bf16=bf16)
    before, now = (summary_of(reports[name], per_round, is_job=is_job, charges=charges) for name in ("before", "now"))
    return {
        "speeds": speedups(now["steps"], over=before["steps"]),
        "memory": now["peak_bytes"] / before["peak_bytes"],
        "check_shares": {"before": before["check_share"], "now": now["check_share"]},
        "rounds": reports,
    }


def measure_start(case: str, sources: dict[str, str | None], data: Path, rounds: int) -> dict[str, list[float]]:
    """Return each system's seconds for the first two steps. Each round has new processes."""
    turns = 1 if case in (*CASES, *IMAGE_JOBS) else 2  # the last turn of `own_loop` trains nothing
    seconds: dict[str, list[float]] = {name: [] for name in sources}
    for number in range(rounds):
        in_turn = dict(reversed(sources.items())) if number % 2 else sources
        for name, reports in run_sides(train, in_turn, data, turns, FIRST_STEPS, case=case, run_steps=0).items():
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


def share_harness(earlier: Path) -> None:
    """Give an earlier tree the same jobs and the same harness, which import the library under its paths."""
    from wavelet._moved import PATHS  # not at the top, since the earlier tree imports this script too

    shared = ("jobs", "tools") if (earlier / "tools").exists() else ("jobs", "tools", "_utils")
    old_paths = {new: old for old, new in PATHS.items()} | PATHS_BEFORE_0_8

    def as_imported(match: re.Match[str]) -> str:
        """Take back the moves of a module, the latest first, until the earlier tree has it."""
        path = match[0]
        while not path.startswith(shared) and not has_module(earlier, path):
            moved = max((new for new in old_paths if f"{path}.".startswith(f"{new}.")), key=len, default=None)
            if moved is None or has_module(earlier, moved):  # the module is newer than any move
                add_new_module(path, earlier)
                break
            path = old_paths[moved] + path.removeprefix(moved)
        return path

    if (earlier / "_utils").exists():  # the harness needs its newer functions, and it has lost none
        shutil.copy(Path(wavelet.__file__).parent / "_utils" / "interrupts.py", earlier / "_utils")
    library = shutil.ignore_patterns("balanced.py")  # it lies among the jobs, but needs the engine of its own tree
    for package in shared:
        shutil.copytree(Path(wavelet.__file__).parent / package, earlier / package, ignore=library, dirs_exist_ok=True)
        for file in (earlier / package).rglob("*.py"):
            file.write_text(re.sub(r"(?<=from wavelet\.)[\w.]+", as_imported, file.read_text("utf-8")), "utf-8")


def add_new_module(path: str, earlier: Path) -> None:
    """Copy a module that the harness imports. If its whole package is new, the earlier workers must not need it."""
    file = Path(*path.split(".")).with_suffix(".py")
    source = Path(wavelet.__file__).parent / file
    if source.is_file() and (earlier / file).parent.is_dir():
        shutil.copy(source, earlier / file)


def has_module(package: Path, path: str) -> bool:
    location = package.joinpath(*path.split("."))
    return location.is_dir() or location.with_suffix(".py").is_file()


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
    parser.add_argument("--between-checks", action="store_true", help="do not charge the checks and audits")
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
        share_harness(Path(folder, "src", "wavelet"))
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
            found = measure(case, sources, given.data, given.rounds, charges=not given.between_checks, bf16=given.bf16)
            way = {"before": given.commit, "between_checks": given.between_checks, "bf16": given.bf16}
            store_case(path, case, {**way, **found})
            print(f"{case}: {found['rounds']['now'][-1]['schedule']}", flush=True)
    report(read_cases(path), given.commit, between_checks=given.between_checks, bf16=given.bf16)


def report(stored: dict[str, Any], commit: str, *, between_checks: bool, bf16: bool) -> None:
    """Print the cases that were compared with this commit, and in this way."""
    way = commit, between_checks, bf16
    cases = {
        name: case
        for name, case in stored.items()
        if (case["before"], case["between_checks"], case.get("bf16", False)) == way
    }
    rows = []
    for name, case in cases.items():
        shares = (f"{share:.1%}" for share in case["check_shares"].values())
        rows.append([f"`{name}`", spread(case["speeds"]), f"{case['memory']:.2f}", *shares])
    speed = statistics.geometric_mean(statistics.median(case["speeds"]) for case in cases.values())
    memory = statistics.geometric_mean(case["memory"] for case in cases.values())
    rows.append(["Geometric mean", f"{speed:.2f}", f"{memory:.2f}", "", ""])
    print_markdown(f"Relative to {commit}", ["Case", "Speed", "Memory", "Checks before", "Checks"], rows)


if __name__ == "__main__":
    run_script(main)
