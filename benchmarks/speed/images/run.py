"""The image jobs beside the best that a user can do by hand, at their steady speed and over 300 steps.

python benchmarks/speed/images/run.py [--cases resnet50 unet] [--rounds 6]
python benchmarks/speed/images/run.py --cases  # print the stored results

Each system gets a fresh process and the same batches, and they take turns. The first turn has the warm-up or the
compilation, and is no round. All peers have the pool allocator, fused SGD and the fastest products that do not round.

On a processor with units for bfloat16, the systems then take turns again under bf16 autocast, for a second table.
"""

import argparse
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

import wavelet
from wavelet.devices.allocator import install_pool
from wavelet.tools.bench.bf16 import is_bf16_fast
from wavelet.tools.bench.matmul_precision import is_medium_faster, medium_precision
from wavelet.tools.bench.paired.building import NUM_TRIAL_BATCHES, build_loop
from wavelet.tools.bench.paired.named_loops import LOOPS

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers.best_peer import (
    AS_WRITTEN,
    AUTOCAST,
    COMMON_LOOPS,
    DEFAULT,
    Systems,
    autocast_of,
    print_tables,
    summary_of,
)
from helpers.harness import for_this_processor, read_cases, run_script, store_case
from helpers.image_jobs import JOBS, LIGHT, SMALL, sgd
from helpers.trainer_sides import TrainerSide, run_sides

TUNED, LAST, COMPILED = "Tuned", "Channels-last", "Compiled"
PEERS = TUNED, LAST, COMPILED
LOOP_OF = {
    **COMMON_LOOPS,
    TUNED: LOOPS["tuned"],
    LAST: LOOPS["channels-last"],
    COMPILED: replace(LOOPS["channels-last"], is_compiled=True),
}
CASES = JOBS | SMALL | LIGHT
RESULTS = Path(__file__).with_name("results.json")


def train(side: dict[str, Any], case: str, bf16: bool) -> None:
    """The worker of one system."""
    torch.set_flush_denormal(True)
    if is_peer := side["name"] in PEERS:
        install_pool()
    turns, job = TrainerSide.begin(side), CASES[case]
    model, autocast = job.build(), autocast_of(turns.name, bf16=bf16)
    training = wavelet.Job(model, sgd(model), job.loss, [], samples_per_batch=job.batch_size, autocast=autocast)
    is_medium = is_peer and is_medium_faster(training, list(job.batches(1 + NUM_TRIAL_BATCHES)))
    with medium_precision(is_medium):
        turns.run(build_loop(LOOP_OF[turns.name], training), job.batches(turns.steps))


def measure(case: str, rounds: int) -> dict[str, Any]:
    found = compare(case, rounds, bf16=False)
    if is_bf16_fast():
        found["bf16"] = compare(case, rounds, bf16=True)
    return found


def compare(case: str, rounds: int, *, bf16: bool) -> dict[str, Any]:
    peers = (AUTOCAST, *PEERS) if bf16 else PEERS
    sides = {name: name == DEFAULT for name in (AS_WRITTEN, *peers, DEFAULT)}
    per_turn = CASES[case].steps_per_turn
    reports = run_sides(train, sides, Path(), 1 + rounds, per_turn, case=case, bf16=bf16)
    systems = {name: summary_of(turns, steps_per_turn=per_turn) for name, turns in reports.items()}
    return {"systems": systems, "schedule": reports[DEFAULT][-1]["schedule"]}


def stored_cases(path: Path) -> dict[str, Any]:
    cases = read_cases(path)
    return {name: cases[name] for name in CASES if name in cases}


def stored_jobs(path: Path = RESULTS) -> dict[str, Systems]:
    return {name: case["systems"] for name, case in stored_cases(path).items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", nargs="*", choices=CASES, default=list(JOBS))
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--json", type=Path, default=for_this_processor(RESULTS))
    given = parser.parse_args()
    for case in given.cases:
        found = measure(case, given.rounds)
        store_case(given.json, case, found)
        print(f"{case}: {found['schedule']}", flush=True)
    print_tables(stored_cases(given.json), PEERS)


if __name__ == "__main__":
    run_script(main)
