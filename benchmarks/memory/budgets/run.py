"""Large batches within a memory budget, against hand-written gradient accumulation.

    python benchmarks/memory/budgets/run.py FOLDER

FOLDER holds banking77-train.csv and gsm8k-test.jsonl. Every system has its own process, and they take turns on the same
batches. The hand-written loops pad each microbatch to its own longest text, as a data loader does, and each gets the
fastest size that stays within 3 GiB. The tuned one first sorts the batch by length. Dropout is off in the first step,
whose gradients are compared. The engine's checks and measurements count in its memory; their time is given apart,
since later batches reuse them.
"""

import argparse
import itertools
import json
import os
import random
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import numpy
import torch

import wavelet
from wavelet._utils.turns import Spread, speedups, take_turns
from wavelet.devices import allocator
from wavelet.jobs import FineTuning, load
from wavelet.jobs.data.examples import Examples
from wavelet.jobs.pretrained import text_job
from wavelet.jobs.suite import JOBS
from wavelet.tools.bench import scripts
from wavelet.tools.bench.launch import Workers, pause
from wavelet.tools.report.machine import peak_resident_bytes

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness

MIB = 2**20
LIMIT = 3072
CASES = {
    "distilbert": (320, "1.3GiB", (4, 8, 16, 32, 64)),
    "lora": (64, "1.5GiB", (1, 2, 4)),
    "minilm": (320, "420MiB", ()),
}
"""The batch size, the budget, and the microbatch sizes that are tried by hand."""


def length_of(sample: Any) -> int:
    return len(sample[0])


class BudgetedJob:
    """One job in one process: ``written``, ``tuned`` (sorting, fused AdamW and the pool) or ``wavelet``."""

    def __init__(self, case: str, name: str, folder: Path) -> None:
        torch.set_flush_denormal(True)
        self.sorts = name == "tuned"
        if name == "tuned":
            allocator.install_pool()
        if case == "lora":
            rows = map(json.loads, (folder / "gsm8k-test.jsonl").read_text(encoding="utf-8").splitlines())
            self.job = text_job(
                JOBS[case].model,
                Examples([f"{row['question']}\n{row['answer']}" for row in rows], None),
                JOBS[case].settings,
            )
        else:
            self.job = load(case, fine_tuning=FineTuning(str(folder)))
        job = self.job
        job.optimizer.param_groups[0]["fused"] = name == "tuned" or None
        self.engine = (
            wavelet.Wavelet(job.model, job.optimizer, job.loss, budget=CASES[case][1]) if name == "wavelet" else None
        )
        self.rates = {each: each.p for each in job.model.modules() if isinstance(each, torch.nn.Dropout)}

    def samples(self, count: int, seed: int) -> list[Any]:
        return random.Random(seed).sample(list(self.job.loader.dataset), count)

    def step(self, count: int, seed: int, size: int, gradient: Path | None = None) -> dict[str, Any]:
        """Train one batch; with ``gradient``, without dropout, and write its gradient there."""
        for module, rate in self.rates.items():
            module.p = 0.0 if gradient else rate
        apart = 0.0

        def write(optimizer: Any, *_: Any) -> None:
            nonlocal apart
            apart -= time.perf_counter()
            if gradient:
                torch.save([each.grad for each in optimizer.param_groups[0]["params"]], gradient)
            apart += time.perf_counter()

        samples, found, planning = self.samples(count, seed), {}, 0.0
        with self.job.optimizer.register_step_pre_hook(write):
            start = time.perf_counter()
            if self.engine is None:
                self.accumulate(samples, size)
            else:
                planning -= self.engine.runtime.rehearsals.seconds
                self.engine.step(self.job.loader.collate_fn(samples))
                planning += self.engine.runtime.rehearsals.seconds
                plan = self.engine.plan
                found = {
                    "schedule": str(self.engine.schedule),
                    "planning_seconds": planning,
                    "promised_mib": (plan.baseline_bytes + plan.budget_bytes) // MIB,
                    "predicted_seconds": count / plan.samples_per_second,
                }
        return {"seconds": time.perf_counter() - start - planning - apart, "mib": peak_resident_bytes() // MIB, **found}

    def accumulate(self, samples: list[Any], size: int) -> None:
        if self.sorts:
            samples = sorted(samples, key=length_of)
        parts = [self.job.loader.collate_fn(samples[start : start + size]) for start in range(0, len(samples), size)]
        counts = [
            int((each["labels"][:, 1:] != -100).sum()) if each["labels"].dim() > 1 else len(each["labels"])
            for each in parts
        ]
        for part, count in zip(parts, counts, strict=True):
            (self.job.loss(self.job.model, part) * (count / sum(counts))).backward()
        self.job.optimizer.step()
        self.job.optimizer.zero_grad()

    def pick(self, count: int, sizes: list[int]) -> dict[str, Any]:
        """Try sizes by hand, each also with the batch's longest text, and extrapolate to the whole batch's memory."""
        samples, peaks, seconds = self.samples(count, 0), {}, {}
        longest = max(samples, key=length_of)
        timed = count if self.sorts else max(6, sizes[-1])  # sorting a part of the batch would leave more padding
        self.accumulate(samples[:1], 1)
        for size in sizes:
            self.accumulate([longest, *samples[: size - 1]], size)
            peaks[size] = peak_resident_bytes() // MIB
            if peaks[size] > LIMIT:
                break
            seconds[size] = self.step(timed, 0, size)["seconds"]
        whole = numpy.polyval(numpy.polyfit(list(peaks)[-2:], list(peaks.values())[-2:], 1), count)
        return {
            "size": min(seconds, key=seconds.get),
            "seconds": seconds,
            "mib": peaks,
            "whole_batch_mib_extrapolated": round(whole),
        }


def pick_size(case: str, name: str, folder: str, count: int) -> dict[str, Any]:
    """The worker that tries the microbatch sizes of hand-written accumulation."""
    sizes = [size for size in CASES[case][2] if size <= count]
    return BudgetedJob(case, name, Path(folder)).pick(count, sizes)


def train(case: str, name: str, folder: str, count: int, size: int, gradient: str) -> None:
    """The worker of one system. It trains one batch in each turn, and writes the gradient of the first."""
    system = BudgetedJob(case, name, Path(folder))
    pause("ready")
    for seed in itertools.count():
        pause("round", step=system.step(count, seed, size, None if seed else Path(gradient)))


def distance(found: list[torch.Tensor], wanted: list[torch.Tensor]) -> float:
    pairs = [(a.double(), b.double()) for a, b in zip(found, wanted, strict=True)]
    return float(sum((a - b).square().sum() for a, b in pairs) / sum(b.square().sum() for _, b in pairs)) ** 0.5


def texts(case: str, folder: Path, count: int, rounds: int) -> dict[str, Any]:
    budget = CASES[case][1]
    picked = {
        name: harness.call(pick_size, os.environ, case=case, name=name, folder=folder, count=count)
        for name in ("written", "tuned")
    }
    result: dict[str, Any] = {"batch": count, "budget": budget, "by_hand": picked}
    systems: dict[str, Workers] = {}

    def turn(name: str, number: int) -> dict[str, Any]:
        step = systems[name].turn()[0]["step"]
        print(case, name, step, flush=True)
        return step

    with ExitStack() as stack:
        files = Path(stack.enter_context(TemporaryDirectory()))
        for name in ("wavelet", "written", "tuned"):
            task = {"case": case, "name": name, "folder": folder, "gradient": files / name}
            task |= {"count": count, "size": picked[name]["size"] if name in picked else 0}
            systems[name] = stack.enter_context(Workers([harness.launch_of(train, os.environ, **task)], timeout=None))
            systems[name].receive()
        result |= take_turns(systems, rounds, turn)
        result["gradient_error"] = distance(torch.load(files / "wavelet"), torch.load(files / "written"))
    for name in ("written", "tuned"):
        ours, theirs = ([step["seconds"] for step in result[each]] for each in ("wavelet", name))
        result[f"speed_over_{name}"] = Spread.of(speedups(ours, over=theirs))._asdict()
    return result


def ten_times(folder: str, count: int) -> dict[str, Any]:
    """Three batches, and then one that is ten times as large, under one budget."""
    system = BudgetedJob("minilm", "wavelet", Path(folder))
    usual = [system.step(count, seed, 0) for seed in range(3)]
    return {"batch": count, "budget": CASES["minilm"][1], "usual": usual, "ten_times": system.step(10 * count, 3, 0)}


def resnet() -> dict[str, Any]:
    """The step memory is what torch allocates on top of the weights and the optimizer state, gradients included."""
    allocator.install_pool()
    job, result, kept = load("resnet50"), {}, []
    model, batch = job.model, next(iter(job.loader))
    start = {name: each.clone() for name, each in model.state_dict().items()}
    weights, engine = sum(each.nbytes for each in model.parameters()), None
    for name in ("plain", "wavelet"):
        model.zero_grad()
        allocator.reset_peak()
        before, seconds = allocator.pool_stats().allocated, []
        for _ in range(4):
            model.zero_grad()
            model.load_state_dict(start)
            began = time.perf_counter()
            engine.backward(batch) if engine else job.loss(model, batch).backward()
            seconds.append(time.perf_counter() - began)
        peak = allocator.pool_stats().peak - before
        result[name] = {"step_mib": peak / MIB, "seconds": median(seconds[1:])}
        kept.append(([each.grad for each in model.parameters()], [each.clone() for each in model.buffers()]))
        engine = engine or wavelet.Wavelet(model, None, job.loss, budget=weights + int(0.6 * peak))
    errors = dict(zip(("gradient_error", "statistics_error"), map(distance, *kept), strict=True))
    return {**result, **errors, "schedule": str(engine.schedule)}


def measure(case: str, folder: Path, batch_size: int | None, rounds: int) -> dict[str, Any]:
    if case == "resnet50":
        return harness.call(resnet, os.environ)
    count = batch_size or CASES[case][0]
    if case == "minilm":
        return harness.call(ten_times, os.environ, folder=folder, count=count)
    return texts(case, folder, count, rounds)


def rows_of(case: str, result: dict[str, Any]) -> list[list[str]]:
    """Return a line of the table for each system of a case."""
    if case == "resnet50":
        systems = {name: [{**result[name], "mib": result[name]["step_mib"]}] for name in ("plain", "wavelet")}
    elif case == "minilm":
        systems = {"usual batch": result["usual"], "ten times the batch": [result["ten_times"]]}
    else:
        systems = {name: result[name] for name in ("written", "tuned", "wavelet")}
    seconds = {name: [step["seconds"] for step in steps] for name, steps in systems.items()}
    return [
        [
            f"`{case}`",
            name,
            scripts.spread(seconds[name], ".1f"),
            scripts.spread(speedups(seconds.get("wavelet", ()), over=seconds[name])),
            f"{steps[-1]['mib']:.0f}",
            f"{sum(step['planning_seconds'] for step in steps):.1f}" if "planning_seconds" in steps[0] else "–",
            f"{result['gradient_error']:.0e}" if name == "wavelet" else "–",
        ]
        for name, steps in systems.items()
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--cases", nargs="+", choices=["resnet50", *CASES], default=["resnet50", *CASES])
    parser.add_argument("--batch-size", type=int, help="in place of that of each case with texts")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args()
    os.environ.pop(allocator.VARIABLE, None)
    for case in given.cases:
        harness.store_case(given.json, case, measure(case, given.folder, given.batch_size, given.rounds))
    rows = [row for case, result in harness.read_cases(given.json).items() for row in rows_of(case, result)]
    columns = "Job", "System", "Seconds", "Wavelet over it", "MiB", "Planning seconds", "Gradient error"
    scripts.print_markdown("Memory is the resident peak, except for resnet50, where it is the step's", columns, rows)


if __name__ == "__main__":
    harness.run_script(main)
