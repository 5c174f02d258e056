"""Every synchronization strategy beside DDP on one slow link: time, bytes and test loss after the same samples.

    python benchmarks/multi_rank/slow_networks/run.py FOLDER
    python benchmarks/multi_rank/slow_networks/run.py FOLDER --cases ddp dream-ddp 'LocalSGD(period=4)' --json try.json

Pretrained MiniLM learns Banking77 on two hosts. Each case is one uninterrupted run from the same weights on the same
batches, because a pause would let messages travel while the clock stands still. Time and bytes include the final
flush, but not the first broadcast of the weights. DDP is warmed up, and gets its fastest bucket size.

The strategies also skip padding, so the case all-reduce shows how much of their gain the default engine has already.
CELGC and SSDSGD need plain SGD, so compare their loss with that of ddp-sgd. All other cases use fused AdamW.
"""

import argparse
import gc
import itertools
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.nn.utils import parameters_to_vector

from wavelet.exchange.parsing import complete_choice_of
from wavelet.jobs import FineTuning, Job, load
from wavelet.jobs.loops import WavesLoop
from wavelet.jobs.position import LoaderPosition
from wavelet.tools.bench import scripts
from wavelet.tools.bench.ddp import BUCKETS_MB, try_buckets
from wavelet.tools.bench.hosts import INTERFACE, link_sent_bytes

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness
from helpers.two_ranks import Batch, clock, fresh, warm_ddp

BATCH_SIZE, LEARNING_RATE = 16, 2e-4
"""Two ranks together have a batch of 32, with which this rate trains MiniLM to about 80% in one epoch."""
SGD_RATE = 0.1
TEST_STRIDE = 4
"""Every fourth test text is evaluated, 770 in all. The whole set would take as long as the training."""


class SyncCase(NamedTuple):
    """A way to synchronize the ranks.

    Args:
        exchange: The engine's argument, or None for DDP.
        sgd_rate: The learning rate of plain SGD, or None for AdamW.
        clip_grad_norm: None for the strategies that refuse clipping or do their own.
    """

    exchange: str | None
    sgd_rate: float | None = None
    clip_grad_norm: float | None = 1.0


CASES = {
    "ddp": SyncCase(None),
    "all-reduce": SyncCase("AllReduce()"),
    "powersgd": SyncCase("AllReduce(compress=powersgd)"),
    "local-sgd": SyncCase("LocalSGD(period=8)"),
    "int4": SyncCase("LocalSGD(period=8, compress=int4)"),
    "sparse": SyncCase("LocalSGD(period=8, compress=sparse)"),
    "dream-ddp": SyncCase("DreamDDP(period=8)"),
    "diloco": SyncCase("DiLoCo(period=8)"),
    "diloco-stream": SyncCase("DiLoCo(period=8, stream=True)"),
    "bmuf": SyncCase("BMUF(period=8)"),
    "biased": SyncCase("BiasedLocalSGD(period=8)"),
    "easgd": SyncCase("EASGD(period=8)"),
    "gossip": SyncCase("Gossip(period=8)"),
    "private": SyncCase("PrivateGossip(period=8, max_norm=1, noise=1)", clip_grad_norm=None),
    "easgd-async": SyncCase("EASGD(period=8, asynchronous=True)"),
    "server": SyncCase("ParameterServer(period=8)"),
    "parzen": SyncCase("ParzenSGD(period=8)"),
    "ddp-sgd": SyncCase(None, SGD_RATE),
    "celgc": SyncCase(f"CELGC(period=8, max_norm={SGD_RATE})", SGD_RATE, None),  # It clips where ddp-sgd does.
    "ssd-sgd": SyncCase("SSDSGD(period=8, alike=8)", SGD_RATE / 10, None),  # Its momentum adds a factor of ten.
}


def make_job(folder: str, seed: int) -> Job:
    """Return the same model on both ranks, each with its own half of the training and of the test data."""
    settings = FineTuning(folder, str(Path(folder, "banking77-test.csv")), learning_rate=LEARNING_RATE)
    job = load("minilm", seed=seed, batch_size=BATCH_SIZE, fine_tuning=settings)
    own = list(job.validation.dataset)[::TEST_STRIDE][dist.get_rank() :: harness.NUM_RANKS]
    batches = [job.validation.collate_fn(own[start : start + BATCH_SIZE]) for start in range(0, len(own), BATCH_SIZE)]
    return replace(job, validation=batches)


def job_for(case: SyncCase, pretrained: Job) -> Job:
    """Copy the model, and give it the case's optimizer."""
    job = replace(fresh(pretrained), clip_grad_norm=case.clip_grad_norm)
    if case.sgd_rate is None:
        return job
    return replace(job, optimizer=torch.optim.SGD(job.model.parameters(), case.sgd_rate))


def timed_run(step: Callable[[Batch], object], flush: Callable[[], object], batches: list[Batch]) -> dict[str, Any]:
    """Return the time until both ranks have finished, and each rank's bytes and step times."""
    dist.barrier()
    sent, started = link_sent_bytes(INTERFACE), time.perf_counter()
    step_seconds = clock(step, batches)["seconds"]
    flush()
    dist.barrier()  # A send returns while its last bytes are still queued.
    return {
        "seconds": time.perf_counter() - started,
        "sent_bytes": scripts.gather(link_sent_bytes(INTERFACE) - sent),
        "step_seconds": scripts.gather(step_seconds),
    }


def train(case: SyncCase, pretrained: Job, batches: list[Batch], buckets: list[float]) -> dict[str, Any]:
    """Train one case, and evaluate the model that it leaves."""
    job = job_for(case, pretrained)
    torch.manual_seed(job.seed * harness.NUM_RANKS + dist.get_rank())
    if case.exchange is None:
        first = batches[0]
        bucket_mb, trial_seconds = try_buckets(lambda size: warm_ddp(fresh(pretrained), size, first), first, buckets)
        ddp = warm_ddp(job, bucket_mb, first)
        job.model.load_state_dict(pretrained.model.state_dict())
        job.optimizer.state.clear()
        result = timed_run(ddp.step, lambda: None, batches) | {"bucket_mb": bucket_mb, "trial_seconds": trial_seconds}
    else:
        with WavesLoop(job, exchange=case.exchange).engine as engine:
            result = timed_run(engine.step, engine.flush, batches)
            result["schedule"] = str(engine.schedule)
    checksums = scripts.gather(int(parameters_to_vector(job.model.parameters()).view(torch.int32).sum()))
    assert len(set(checksums)) == 1, f"{case} has left the ranks with different weights"
    loss, accuracy = torch.tensor(scripts.gather(job.evaluate())).mean(0).tolist()
    return {**result, "loss": loss, "accuracy": accuracy}


def train_cases(folder: str, path: str, names: list[str], buckets: list[float], setup: dict[str, Any]) -> None:
    """Train the cases on one rank, and store each when it ends."""
    pretrained = make_job(folder, setup["seed"])
    batches = list(itertools.islice(LoaderPosition(pretrained.loader), setup["steps"]))
    for name in names:
        gc.collect()
        case = CASES.get(name, SyncCase(name))
        result = train(case, pretrained, batches, buckets)
        harness.store_case(path, name, {**case._asdict(), "setup": setup, **result, **harness.conditions()})


def report(cases: dict[str, Any], setup: dict[str, Any]) -> None:
    """Print the cases that were measured with ``setup``, since no others compare with them."""
    cases = {name: case for name, case in cases.items() if case["setup"] == setup}
    rows = [
        [
            (f"`{case['exchange']}`" if case["exchange"] else "DDP") + (" with SGD" if case["sgd_rate"] else ""),
            f"{case['seconds']:.1f}",
            f"{cases['ddp']['seconds'] / case['seconds']:.2f}" if "ddp" in cases else "–",
            f"{sum(case['sent_bytes']) / harness.NUM_RANKS / 1e6:.0f}",
            "not finite" if case["loss"] is None else f"{case['loss']:.3f}",
            f"{case['accuracy']:.1%}",
        ]
        for case in cases.values()
    ]
    title = f"MiniLM on Banking77: {setup['steps']} steps of {BATCH_SIZE} samples on each of two ranks, {setup['rate']}"
    scripts.print_markdown(title, ("System", "Seconds", "Over DDP", "MB per rank", "Test loss", "Accuracy"), rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, nargs="?", help="with the data; without it, print the stored results")
    parser.add_argument("--cases", nargs="+", default=list(CASES), help=f"{', '.join(CASES)}, or a strategy's call")
    parser.add_argument("--rate", default="500mbit", help="of each host's link")
    parser.add_argument("--steps", type=int, default=48)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--buckets", nargs="+", type=float, default=BUCKETS_MB, help="DDP's sizes to try, in MB")
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args()
    try:
        for call in set(given.cases) - CASES.keys():
            complete_choice_of(call)
    except ValueError as error:
        parser.error(str(error))
    setup = {"rate": given.rate, "steps": given.steps, "seed": given.seed}
    if given.folder:
        harness.download("minilm", given.folder)
        task = {"folder": given.folder, "path": given.json, "names": given.cases, "buckets": given.buckets}
        if not harness.run_ranks(train_cases, given.rate, setup=setup, **task):
            raise SystemExit("A case has failed. The cases before it are stored.")
    report(harness.read_cases(given.json), setup)


if __name__ == "__main__":
    main()
