"""The speed and memory of the image jobs, beside the tuned loop and its peers.

python benchmarks/speed/images/run.py [--cases resnet50 unet] [--rounds 6]
python benchmarks/speed/images/run.py --cases trainer lightning ddp   # ResNet-18 through each

Each system gets a fresh process and the same batches, and they take turns. The first turn has the audits or the
compilation, and is no round. The tuned loop has the pool allocator, fused SGD and no denormals, and so have its
peers. Memory is the resident peak of the whole run.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import transformers
from torch.utils.flop_counter import FlopCounterMode

import wavelet
from wavelet.devices.allocator import install_pool
from wavelet.tools.bench.paired.row import matmul_rate
from wavelet.tools.bench.scripts import print_markdown, spread
from wavelet.tools.bench.turns import speedups

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers.best_peer import AS_WRITTEN, DEFAULT, ahead_from, over_best, systems_in
from helpers.harness import read_cases, run_script, store_case
from helpers.image_jobs import JOBS, LIGHT, SMALL, Batch, ImageJob, sgd
from helpers.trainer_sides import TrainerSide, run_sides

TUNED, LAST, COMPILED = "Tuned", "Channels-last", "That and compiled"
SYSTEMS = TUNED, AS_WRITTEN, LAST, COMPILED, DEFAULT
OWN_LOOPS = JOBS | SMALL | LIGHT
TRIES_FOR_RATE = 5
"""Other load can slow a single one to a third."""


def own_loop(side: TrainerSide, job: ImageJob) -> None:
    model: Any = job.build()
    layout = torch.channels_last if side.name in (LAST, COMPILED) else torch.contiguous_format
    model.to(memory_format=layout)
    optimizer = sgd(model, fused=True if side.name in (TUNED, LAST, COMPILED) else None)
    if side.name == COMPILED:
        model = torch.compile(model)
    if dist.is_initialized():
        model = torch.nn.parallel.DistributedDataParallel(model)
    with ExitStack() as stack:
        engine = stack.enter_context(wavelet.Wavelet(model, optimizer, job.loss)) if side.in_waves else None
        batches = list(job.batches(side.steps, seed=dist.get_rank() if dist.is_initialized() else 0))
        side.wait()
        for batch in batches:
            if engine is not None:
                side.stepped(engine.step(batch).loss, engine)
                continue
            loss = job.loss(model, {**batch, "pixel_values": batch["pixel_values"].contiguous(memory_format=layout)})
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            side.stepped(loss.item(), None)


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


def train(side: dict[str, Any], case: str) -> None:
    """The worker of one system."""
    if side["name"] != AS_WRITTEN:
        install_pool()
        torch.set_flush_denormal(True)
    FRONT_ENDS.get(case, own_loop)(TrainerSide.begin(side), job_of(case))


def seconds_of_products(job: ImageJob) -> float:
    """Return how long a step's direct sums would take at the rate of a large matrix product.

    The backward is taken as two forwards, since torch counts that of a depthwise layer as if it had no groups.
    """
    model, batch = job.build(), next(job.batches(1))
    with torch.no_grad(), FlopCounterMode(display=False) as counter:
        job.loss(model, batch)
    return 3 * counter.get_total_flops() / max(matmul_rate("cpu") for _ in range(TRIES_FOR_RATE))


def measure(case: str, rounds: int, *, compiles: bool) -> dict[str, Any]:
    systems = [name for name in SYSTEMS if compiles or name != COMPILED] if case in OWN_LOOPS else (TUNED, DEFAULT)
    ideal = seconds_of_products(job_of(case)) if case in OWN_LOOPS else None
    sources = {name: "" if name == DEFAULT else None for name in systems}
    num_ranks = 2 if case == "ddp" else 1
    reports = run_sides(train, sources, Path(), 1 + rounds, job_of(case).steps_per_turn, num_ranks, case=case)
    return {"rounds": reports, "seconds_of_products": ideal}


def ahead_of_written(rounds: dict[str, Any], steps_per_turn: int) -> str:
    """Estimate the step from which Wavelet's total time stays lower. Only the mean step of each turn is stored."""

    def timed(system: str) -> dict[str, list[float]]:
        turns = [turn["seconds"] for turn in rounds[system]]
        return {"steps": [seconds for seconds in turns for _ in range(steps_per_turn)], "rounds": turns[1:]}

    return ahead_from(timed(DEFAULT), timed(AS_WRITTEN))


def report(cases: dict[str, Any]) -> None:
    of_speed, of_costs, gains, memories = [], [], [], []
    for name, case in cases.items():
        rounds = case["rounds"]
        systems = systems_in(rounds)
        seconds = {system: found["rounds"] for system, found in systems.items()}
        speeds = {system: speedups(seconds.get(system, ()), over=seconds[TUNED]) for system in SYSTEMS}
        over_peer = over_best(systems).speeds
        of_speed.append([f"`{name}`", *(spread(speeds[system]) for system in SYSTEMS[1:]), spread(over_peer)])
        if name not in OWN_LOOPS:
            continue
        steps_per_turn = job_of(name).steps_per_turn
        gains.append(statistics.median(speeds[DEFAULT]))
        memories.append(rounds[DEFAULT][-1]["peak_bytes"] / rounds[TUNED][-1]["peak_bytes"])
        steps = [statistics.median(seconds[system]) for system in (TUNED, DEFAULT)]
        shares = (f"{case['seconds_of_products'] / step:.0%}" for step in steps)
        starts = (f"{steps_per_turn * rounds[system][0]['seconds']:.1f} s" for system in (TUNED, DEFAULT))
        ahead = ahead_of_written(rounds, steps_per_turn)
        of_costs.append([f"`{name}`", f"{memories[-1]:.2f}", " / ".join(shares), " / ".join(starts), ahead])
    print_markdown("Speed relative to the tuned loop", ["Job", *SYSTEMS[1:], "Over the best peer"], of_speed)
    pairs = "Share of the products' rate, tuned / Wavelet", "First turn, tuned / Wavelet"
    columns = "Job", "Memory", *pairs, "Ahead of written from step"
    if gains:
        print_markdown("Memory, arithmetic and the start", columns, of_costs)
        speed, memory = map(statistics.geometric_mean, (gains, memories))
        print(f"\nGeometric mean of {len(gains)} jobs: {speed:.2f} times the speed in {memory:.2f} of the memory.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", nargs="*", choices=[*OWN_LOOPS, *FRONT_ENDS], default=list(JOBS))
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--without-compiling", action="store_true", help="leave out the compiled peer")
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args()
    for case in given.cases:
        found = measure(case, given.rounds, compiles=not given.without_compiling)
        store_case(given.json, case, found)
        print(f"{case}: {found['rounds'][DEFAULT][-1]['schedule']}", flush=True)
    report(read_cases(given.json))


if __name__ == "__main__":
    run_script(main)
