"""The image jobs beside the best that a user can do by hand, at their steady speed and over 300 steps.

python benchmarks/speed/images/run.py [--cases resnet50 unet] [--rounds 6]
python benchmarks/speed/images/run.py --cases trainer lightning ddp   # ResNet-18 through each
python benchmarks/speed/images/run.py --cases                         # print the stored results

Each system gets a fresh process and the same batches, and they take turns. The first turn has the warm-up or the
compilation, and is no round. All peers have the pool allocator, fused SGD and the fastest products that do not round.

On a processor with units for bfloat16, the systems of an own loop then take turns again under bf16 autocast, for a
second table.
"""

from __future__ import annotations

import argparse
import itertools
import sys
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import transformers

import wavelet
from wavelet.devices.allocator import install_pool
from wavelet.tools.bench.bf16 import is_bf16_fast
from wavelet.tools.bench.ddp import wrap_in_ddp
from wavelet.tools.bench.matmul_precision import is_medium_faster, medium_precision
from wavelet.tools.bench.paired.building import NUM_TRIAL_BATCHES, build_loop
from wavelet.tools.bench.paired.named_loops import LOOPS
from wavelet.tools.bench.scripts import print_markdown, spread

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers.best_peer import (
    AS_WRITTEN,
    AUTOCAST,
    COMMON_LOOPS,
    DEFAULT,
    Systems,
    autocast_of,
    over,
    print_tables,
    summary_of,
)
from helpers.harness import for_this_processor, read_cases, run_script, store_case
from helpers.image_jobs import JOBS, LIGHT, SMALL, Batch, ImageJob, sgd
from helpers.trainer_sides import TrainerSide, run_sides

TUNED, LAST, COMPILED = "Tuned", "Channels-last", "Compiled"
PEERS = TUNED, LAST, COMPILED
LOOP_OF = {
    **COMMON_LOOPS,
    TUNED: LOOPS["tuned"],
    LAST: LOOPS["channels-last"],
    COMPILED: replace(LOOPS["channels-last"], is_compiled=True),
}
OWN_LOOPS = JOBS | SMALL | LIGHT
RESULTS = Path(__file__).with_name("results.json")


def own_loop(side: TrainerSide, job: ImageJob, autocast: torch.dtype | None = None) -> None:
    model = job.build()
    if dist.is_initialized():
        model, run = wrap_in_ddp(model, "defaults"), job.batches(side.steps, seed=dist.get_rank())
    else:
        run = job.batches(side.steps)
    training = wavelet.Job(model, sgd(model), job.loss, [], samples_per_batch=job.batch_size, autocast=autocast)
    is_medium = side.name in PEERS and is_medium_faster(training, list(job.batches(1 + NUM_TRIAL_BATCHES)))
    with medium_precision(is_medium):
        side.run(build_loop(LOOP_OF[side.name], training), run)


def ddp(side: TrainerSide, job: ImageJob) -> None:
    dist.init_process_group("gloo")
    own_loop(side, job)


def trainer(side: TrainerSide, job: ImageJob) -> None:
    samples = itertools.chain.from_iterable(torch.utils.data.StackDataset(**batch) for batch in job.batches(side.steps))
    side.train(
        transformers.Trainer,
        transformers.TrainingArguments,
        job.batch_size,
        model=job.build(),
        train_dataset=list(samples),
    )


def lightning(side: TrainerSide, job: ImageJob) -> None:
    from lightning.pytorch import LightningModule, Trainer

    from wavelet.integrations.lightning import WaveletStrategy

    class Module(LightningModule):
        def training_step(self, batch: Batch, _: int) -> Any:
            return job.loss(self.net, batch)

        def configure_optimizers(self) -> Any:
            return sgd(self, fused=True)

        def on_train_start(self) -> None:
            side.wait()

        def on_train_batch_end(self, outputs: Any, *_: Any) -> None:
            side.stepped(float(outputs["loss"]), getattr(self.trainer.strategy, "engine", None))

    module = Module()
    module.net = job.build()
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    tool = Trainer(accelerator="cpu", strategy=WaveletStrategy() if side.in_waves else "auto", max_epochs=1, **quiet)
    tool.fit(module, torch.utils.data.DataLoader(list(job.batches(side.steps)), batch_size=None))


FRONT_ENDS = {"trainer": trainer, "lightning": lightning, "ddp": ddp}


def job_of(case: str) -> ImageJob:
    """The front ends train ResNet-18."""
    return OWN_LOOPS.get(case, JOBS["resnet18"])


def train(side: dict[str, Any], case: str, bf16: bool) -> None:
    """The worker of one system."""
    torch.set_flush_denormal(True)
    if side["name"] in PEERS:
        install_pool()
    loop = FRONT_ENDS.get(case, partial(own_loop, autocast=autocast_of(side["name"], bf16=bf16)))
    loop(TrainerSide.begin(side), job_of(case))


def measure(case: str, rounds: int) -> dict[str, Any]:
    found = compare(case, rounds, bf16=False)
    if is_bf16_fast() and case in OWN_LOOPS:
        found["bf16"] = compare(case, rounds, bf16=True)
    return found


def compare(case: str, rounds: int, *, bf16: bool) -> dict[str, Any]:
    peers = (AUTOCAST, *PEERS) if bf16 else PEERS
    names = (AS_WRITTEN, *peers, DEFAULT) if case in OWN_LOOPS else (TUNED, DEFAULT)
    sides = {name: name == DEFAULT for name in names}
    num_ranks, per_turn = 2 if case == "ddp" else 1, job_of(case).steps_per_turn
    reports = run_sides(train, sides, Path(), 1 + rounds, per_turn, num_ranks, case=case, bf16=bf16)
    systems = {name: summary_of(turns, steps_per_turn=per_turn) for name, turns in reports.items()}
    return {"systems": systems, "schedule": reports[DEFAULT][-1]["schedule"]}


def stored_jobs(path: Path = RESULTS, names: Iterable[str] = OWN_LOOPS) -> dict[str, Systems]:
    cases = read_cases(path)
    return {name: cases[name]["systems"] for name in names if name in cases}


def report(path: Path) -> None:
    cases = read_cases(path)
    print_tables({name: cases[name] for name in OWN_LOOPS if name in cases}, PEERS)
    if front_ends := stored_jobs(path, FRONT_ENDS):
        rows = [[name, spread(over(systems, TUNED).speeds)] for name, systems in front_ends.items()]
        print_markdown("ResNet-18's steady speed, relative to the same tool without Wavelet", ["Tool", "Speed"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", nargs="*", choices=[*OWN_LOOPS, *FRONT_ENDS], default=list(JOBS))
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--json", type=Path, default=for_this_processor(RESULTS))
    given = parser.parse_args()
    for case in given.cases:
        found = measure(case, given.rounds)
        store_case(given.json, case, found)
        print(f"{case}: {found['schedule']}", flush=True)
    report(given.json)


if __name__ == "__main__":
    run_script(main)
