"""The text jobs beside the best that a user can do by hand, between audits and from the first step on.

python benchmarks/speed/peers/run.py [DATA] [--cases minilm lora] [--rounds 6]

DATA holds the data files. Without it, the script prints the stored results. Each system gets a fresh process and the
same batches, and they take turns step by step. The first two steps have the audits or the compilation, and are no
round. All peers have fused AdamW and the pool allocator, and must reproduce the loss of the whole batch.
"""

from __future__ import annotations

import argparse
import itertools
import math
import os
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch

import wavelet
from wavelet.devices.allocator import install_pool
from wavelet.jobs import FineTuning, Job, load, suite
from wavelet.jobs.loops import WavesLoop
from wavelet.tools.bench.scripts import print_markdown, spread
from wavelet.tools.bench.turns import speedups, take_turns

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import by_hand, harness
from helpers.best_peer import AS_WRITTEN, DEFAULT, NEVER, ahead_from, over_best
from helpers.trainer_sides import TrainerSide, run_sides

SORTED, COMPILED, FLATTENED = "Sorted", "Compiled", "Flattened"
PEERS = SORTED, COMPILED, FLATTENED
CAUSAL = "distilgpt2", "completion", "lora", "document-lm", "chat"
CLASSIFIERS = "minilm", "multilingual", "distilbert", "distilbert-unpadded", "documents"
CASES = *CLASSIFIERS, "masked", "contrastive", "retrieval", *CAUSAL, "preference"
COUNTS = 1, 2, 3, 4, 8
"""Of the parts of a sorted batch. One part is the tuned loop."""
FEWER_COUNTS = {
    **dict.fromkeys(("contrastive", "retrieval"), (1,)),  # they couple their samples
    "distilbert-unpadded": (1,),  # it has no padding
    **dict.fromkeys(("preference", "document-lm", "chat"), (1, 2)),  # they have two samples
}
ROUNDS_FOR_COUNT = 3
FIRST_STEPS = 2

Divide = Callable[[by_hand.Batch], by_hand.Parts]


def job_and_batches(case: str, data: Path | str, steps: int, *, is_tuned: bool) -> tuple[Job, list[by_hand.Batch]]:
    torch.set_flush_denormal(True)
    if is_tuned:
        install_pool()
    job = load(case, seed=0, fine_tuning=FineTuning(str(data)))
    job.optimizer.param_groups[0]["fused"] = is_tuned or None
    return job, list(itertools.islice(wavelet.LoaderPosition(job.loader), steps))


def in_parts(case: str, count: int) -> Divide:
    if count == 1:
        return by_hand.whole
    return partial(by_hand.sorted_parts, count=count, is_causal=case in CAUSAL, has_pairs=case == "preference")


def step_by_hand(job: Job, model: Any, parts: by_hand.Parts) -> float:
    total = 0.0
    for part, share in parts:
        loss = share * job.loss(model, part)
        loss.backward()
        total += loss.item()
    torch.nn.utils.clip_grad_norm_(model.parameters(), job.clip_grad_norm)
    job.optimizer.step()
    job.optimizer.zero_grad()
    return total


def choose_peers(case: str, data: str) -> dict[str, Any]:
    """The worker that finds the fastest number of parts, and whether the model takes a flattened batch."""
    job, (first, *batches) = job_and_batches(case, data, 1 + ROUNDS_FOR_COUNT, is_tuned=True)

    def seconds_of(count: int, number: int) -> float:
        started = time.perf_counter()
        step_by_hand(job, job.model, in_parts(case, count)(batches[number]))
        return time.perf_counter() - started

    @torch.no_grad()
    def has_same_loss(divide: Divide) -> bool:
        model = job.model.eval()
        loss = sum(share * job.loss(model, part) for part, share in divide(first))
        return math.isclose(loss, job.loss(model, first), rel_tol=1e-4)

    step_by_hand(job, job.model, by_hand.whole(first))
    seconds = take_turns(FEWER_COUNTS.get(case, COUNTS), ROUNDS_FOR_COUNT, seconds_of)
    count = min(seconds, key=lambda count: sum(seconds[count]))
    assert has_same_loss(in_parts(case, count))
    return {"parts": count, "seconds": seconds, "flattens": case in CAUSAL and has_same_loss(by_hand.flattened)}


def train(side: dict[str, Any], case: str, count: int) -> None:
    """The worker of one system."""
    turns = TrainerSide.begin(side)
    job, batches = job_and_batches(case, turns.data, turns.steps, is_tuned=turns.name in PEERS)
    loop = WavesLoop(job) if turns.in_waves else None
    model = torch.compile(job.model, dynamic=True) if turns.name == COMPILED else job.model
    divide = {SORTED: in_parts(case, count), FLATTENED: by_hand.flattened}.get(turns.name, by_hand.whole)
    turns.wait()
    for batch in batches:
        if loop is None:
            turns.stepped(step_by_hand(job, model, divide(batch)), None)
        else:
            turns.stepped(loop.step(batch)(), loop.engine)


def measure(case: str, data: Path, rounds: int) -> dict[str, Any]:
    chosen = harness.call(choose_peers, os.environ, case=case, data=data)
    sources: dict[str, str | None] = {AS_WRITTEN: None, **dict.fromkeys(PEERS), DEFAULT: ""}
    if not chosen["flattens"]:
        del sources[FLATTENED]
    per_round = suite.JOBS[case].steps
    reports = run_sides(train, sources, data, FIRST_STEPS + rounds * per_round, 1, case=case, count=chosen["parts"])
    systems = {name: summary_of(steps, per_round) for name, steps in reports.items()}
    return {"by_hand": chosen, "systems": systems, "schedule": reports[DEFAULT][-1]["schedule"]}


def summary_of(steps: list[Any], per_round: int) -> dict[str, Any]:
    """Return the seconds of every step, those of a step in each round without any audit, and the resident peak."""
    pairs = itertools.pairwise(steps[FIRST_STEPS - 1 :])
    later = [step["seconds"] - step.get("check_seconds", 0) + before.get("check_seconds", 0) for before, step in pairs]
    return {
        "steps": [step["seconds"] for step in steps],
        "rounds": [statistics.fmean(later[start : start + per_round]) for start in range(0, len(later), per_round)],
        "peak_bytes": steps[-1]["peak_bytes"],
    }


def ahead_of_all(systems: dict[str, Any]) -> str:
    """The same for all other systems at once, since the fastest may lag for a long time after its compilation."""
    steps = [ahead_from(systems[DEFAULT], theirs) for name, theirs in systems.items() if name != DEFAULT]
    return NEVER if NEVER in steps else max(steps, key=int)


def report(cases: dict[str, Any]) -> None:
    rows, gains, memories = [], [], []
    for name in sorted(cases, key=CASES.index):
        case = cases[name]
        systems = case["systems"]
        ours, written = systems[DEFAULT], systems[AS_WRITTEN]
        speeds = {
            system: statistics.median(speedups(found["rounds"], over=written["rounds"]))
            for system, found in systems.items()
        }
        best = over_best(systems)
        gains.append(best.speed)
        memories.append(best.memory)
        cells = [f"{speeds[system]:.2f}" if system in speeds else "" for system in (*PEERS, DEFAULT)]
        ahead = f"{ahead_from(ours, written)} / {ahead_of_all(systems)}"
        parts = str(case["by_hand"]["parts"])
        rows.append([f"`{name}`", parts, *cells, spread(best.speeds), f"{memories[-1]:.2f}", ahead])
    columns = "Job", "Parts", *PEERS, DEFAULT, "Over the best peer", "Memory", "Ahead of written / all from step"
    print_markdown("Speed relative to the loop as written", columns, rows)
    if gains:
        speed, memory = map(statistics.geometric_mean, (gains, memories))
        print(f"\nGeometric mean of {len(gains)} jobs: {speed:.2f} times the best peer, in {memory:.2f} of its memory.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", nargs="?", type=Path)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args()
    for case in given.cases if given.data else ():
        harness.store_case(given.json, case, measure(case, given.data, given.rounds))
    report(harness.read_cases(given.json))


if __name__ == "__main__":
    harness.run_script(main)
