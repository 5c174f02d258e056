"""The text jobs beside the best that a user can do by hand, at their steady speed and over 300 steps.

python benchmarks/speed/text/run.py [DATA] [--cases minilm lora] [--rounds 6]

DATA holds the data files. Without it, the script prints the stored results. Each system gets a fresh process and the
same batches, and they take turns step by step. The first two steps have the warm-up or the compilation, and are no
round. All peers have fused AdamW, the pool allocator and the fastest products that do not round, and must reproduce the
loss of the whole batch. The compiled peer also sorts or flattens, whichever is faster without compiling.

On a processor with units for bfloat16, all systems then take turns again under bf16 autocast, for a second table.
"""

import argparse
import itertools
import os
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import transformers

import wavelet
from wavelet.devices.allocator import install_pool
from wavelet.jobs import FineTuning, Job, load, suite
from wavelet.jobs.objectives import Batch
from wavelet.tools.bench.bf16 import in_bf16, is_bf16_fast
from wavelet.tools.bench.matmul_precision import is_medium_faster, medium_precision
from wavelet.tools.bench.paired.building import NUM_TRIAL_BATCHES, build_loop, choose_num_parts
from wavelet.tools.bench.paired.named_loops import LOOPS
from wavelet.tools.bench.paired.sorting import Parts, PartsLoop, part_counts, whole
from wavelet.tools.report.meters import seconds_of

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness
from helpers.best_peer import (
    AS_WRITTEN,
    AUTOCAST,
    COMMON_LOOPS,
    DEFAULT,
    RUN_STEPS,
    Systems,
    autocast_of,
    print_tables,
    summary_of,
)
from helpers.large_lora import large_lora_job
from helpers.trainer_sides import TrainerSide, run_sides

SORTED, COMPILED, FLATTENED = "Sorted", "Compiled", "Flattened"
PEERS = SORTED, COMPILED, FLATTENED
LOOP_OF = {
    **COMMON_LOOPS,
    SORTED: LOOPS["sorted"],
    COMPILED: replace(LOOPS["sorted"], is_compiled=True),
    FLATTENED: LOOPS["tuned"],
}
LARGE_LORA = "lora-0.5b"
CAUSAL = "distilgpt2", "completion", "document-lm", "lora", "chat", LARGE_LORA
CONTRASTIVE = "contrastive", "retrieval"
CLASSIFIERS = "minilm", "multilingual", "distilbert", "distilbert-unpadded", "documents"
CASES = *CLASSIFIERS, "masked", *CONTRASTIVE, *CAUSAL, "preference"
OTHER_COUNTS = {
    LARGE_LORA: (1, 2, 4),  # it has four samples
    "distilbert-unpadded": (1,),  # it has no padding
    **dict.fromkeys(("preference", "document-lm", "chat"), (1, 2)),  # they have two samples
}
"""The numbers of parts to try, for the cases that need fewer than `part_counts`."""
FIRST_STEPS = 2
RESULTS = Path(__file__).with_name("results.json")


def job_and_batches(case: str, data: Path | str, *, is_tuned: bool) -> tuple[Job, Iterator[Batch]]:
    torch.set_flush_denormal(True)
    if is_tuned:
        install_pool()
    job = large_lora_job(str(data)) if case == LARGE_LORA else load(case, seed=0, fine_tuning=FineTuning(str(data)))
    return job, itertools.islice(wavelet.LoaderPosition(job.loader), RUN_STEPS)


def flattened(batch: Batch) -> Parts:
    """Join the texts of a causal language model into one row, whose position ids keep them apart."""
    samples = [
        {name: batch[name][row, is_real].tolist() for name in ("input_ids", "labels")}
        for row, is_real in enumerate(batch["attention_mask"].bool())
    ]
    return whole(transformers.DataCollatorWithFlattening()(samples))


def choose_peers(case: str, data: str, bf16: bool) -> dict[str, Any]:
    """The worker that finds the fastest precision and number of parts, and whether flattening is faster still."""
    job, run = job_and_batches(case, data, is_tuned=True)
    job = in_bf16(job) if bf16 else job
    first, *timed = batches = list(itertools.islice(run, 1 + NUM_TRIAL_BATCHES))
    flat_loop, is_medium = PartsLoop(job, flattened), is_medium_faster(job, batches)
    with medium_precision(is_medium):
        count, seconds = choose_num_parts(job, OTHER_COUNTS.get(case) or part_counts(job), batches)
        flattens = case in CAUSAL and flat_loop.has_loss_of(job, first)
        is_flat_faster = flattens and seconds_of(lambda: list(map(flat_loop.step, timed))) < sum(seconds[count])
    chosen = {"is_medium": is_medium, "parts": count, "seconds": seconds}
    return {**chosen, "flattens": flattens, "compiles_flattened": is_flat_faster}


def train(side: dict[str, Any], case: str, chosen: dict[str, Any], bf16: bool) -> None:
    """The worker of one system."""
    turns = TrainerSide.begin(side)
    job, run = job_and_batches(case, turns.data, is_tuned=turns.name in PEERS)
    job = replace(job, autocast=autocast_of(turns.name, bf16=bf16))
    # A flattened loop keeps the optimizer that this one has fused.
    loop = build_loop(LOOP_OF[turns.name], job, num_parts=chosen["parts"], dynamic=True)
    if turns.name == FLATTENED:
        loop = PartsLoop(job, flattened)
    elif turns.name == COMPILED and chosen["compiles_flattened"]:
        loop = PartsLoop(replace(job, model=torch.compile(job.model, dynamic=True)), flattened)
    with medium_precision(chosen["is_medium"] and turns.name in PEERS):
        turns.run(loop, run)


def measure(case: str, data: Path, rounds: int) -> dict[str, Any]:
    found = compare(case, data, rounds, bf16=False)
    if is_bf16_fast():
        found["bf16"] = compare(case, data, rounds, bf16=True)
    return found


def compare(case: str, data: Path, rounds: int, *, bf16: bool) -> dict[str, Any]:
    chosen = harness.call(choose_peers, os.environ, case=case, data=data, bf16=bf16)
    peers = (AUTOCAST, *PEERS) if bf16 else PEERS
    sides = {name: name == DEFAULT for name in (AS_WRITTEN, *peers, DEFAULT)}
    if not chosen["flattens"]:
        del sides[FLATTENED]
    if case == LARGE_LORA:  # a fifth copy would not fit in 24 GiB
        del sides[COMPILED]
        if bf16 and chosen["flattens"]:
            del sides[SORTED]
    per_round = 1 if case == LARGE_LORA else suite.JOBS[case].steps
    num_turns = FIRST_STEPS + rounds * per_round
    reports = run_sides(train, sides, data, num_turns, 1, case=case, chosen=chosen, bf16=bf16)
    systems = {
        name: summary_of(turns, first_turns=FIRST_STEPS, turns_per_round=per_round) for name, turns in reports.items()
    }
    return {"by_hand": chosen, "systems": systems, "schedule": reports[DEFAULT][-1]["schedule"]}


def stored_cases(path: Path) -> dict[str, Any]:
    cases = harness.read_cases(path)
    return {name: cases[name] for name in CASES if name in cases}


def stored_jobs(path: Path = RESULTS) -> dict[str, Systems]:
    return {name: case["systems"] for name, case in stored_cases(path).items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", nargs="?", type=Path)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--json", type=Path, default=harness.for_this_processor(RESULTS))
    given = parser.parse_args()
    for case in given.cases if given.data else ():
        harness.store_case(given.json, case, measure(case, given.data, given.rounds))
    print_tables(stored_cases(given.json), PEERS)


if __name__ == "__main__":
    harness.run_script(main)
