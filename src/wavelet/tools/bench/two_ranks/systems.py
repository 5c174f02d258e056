"""The systems that take turns on two ranks: tuned DDP and the forms of the waves."""

import copy
import itertools
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn

from wavelet.devices import num_samples
from wavelet.engine.wavelet import Wavelet
from wavelet.jobs import Job
from wavelet.jobs.position import LoaderPosition
from wavelet.tools.bench.ddp import DdpHook, DdpLoop, try_buckets
from wavelet.tools.bench.scripts import gather
from wavelet.tools.bench.two_ranks.link import SlowLink, calibrate

NUM_WAVES = 2
"""The paper's tick and tock."""
NUM_WARM_UP = 4
"""The untimed batches, which create the optimizer's state and hold the check of an asynchronous rule."""
NUM_FILLING = NUM_WAVES + 1
"""The last of these batches is the first that waits for an exchange, as each one of a long run does."""
_BUCKETS_MB = (5.0, 25.0)
"""Fewer sizes than other benchmarks try, since each keeps a model, and takes two steps of the demo over a slow link."""
_NUM_DDP_WARM_UP = 2
"""DDP makes its final buckets in its second forward."""

_EXACT_WAVES = {"exchange": "AllReduce(overlap_forward=True)"}
_PAPERS_RULE = {"update": "neighbour", "waves": NUM_WAVES}
ENGINE_OPTIONS: dict[str, dict[str, Any]] = {
    "default": {},
    "default-2": {"accumulate": 2},
    "exact": _EXACT_WAVES,
    "exact-2": _EXACT_WAVES | {"accumulate": 2},
    "neighbour": _PAPERS_RULE,
    "predicted": {"update": "predicted", "waves": NUM_WAVES},
    "no-kernels": _PAPERS_RULE | {"microbatches": 1},
    "hook": _PAPERS_RULE | {"after_update": lambda model: None},
}


class RankTraining(NamedTuple):
    """What every system trains on this rank. Each call of ``make_model`` returns a new model with the same weights."""

    title: str
    make_model: Callable[[], nn.Module]
    make_optimizer: Callable[..., torch.optim.Optimizer]
    loss: Callable[[nn.Module, Any], Any]
    batches: list[Any]
    has_padding: bool = False

    @classmethod
    def of_job(cls, job: Job, title: str, num_batches: int) -> RankTraining:
        """Return the training of a job's model with AdamW, on this rank's first batches."""
        batches = list(itertools.islice(LoaderPosition(job.loader), num_batches))
        adamw = partial(torch.optim.AdamW, lr=job.optimizer.defaults["lr"])
        has_padding = isinstance(batches[0], dict) and "attention_mask" in batches[0]
        return cls(title, partial(copy.deepcopy, job.model), adamw, job.loss, batches, has_padding)

    def build(self, *, channels_last: bool = False) -> tuple[nn.Module, torch.optim.Optimizer]:
        """Return a new model and its fused optimizer."""
        model: Any = self.make_model()
        if channels_last:
            model.to(memory_format=torch.channels_last)
        return model, self.make_optimizer(model.parameters(), fused=True)

    def ddp(self, bucket_mb: float, hook: DdpHook | None) -> DdpLoop:
        """Return tuned DDP on a new model in channels-last."""
        model, optimizer = self.build(channels_last=True)
        job = Job(model, optimizer, self.loss, self.batches, samples_per_batch=num_samples(self.batches[0]))
        return DdpLoop(job, "tuned", bucket_mb=bucket_mb, hook=hook)

    def warm_ddp(self, bucket_mb: float, hook: DdpHook | None) -> DdpLoop:
        """Return tuned DDP that has trained until its buckets are final."""
        ddp = self.ddp(bucket_mb, hook)
        for batch in self.batches[:_NUM_DDP_WARM_UP]:
            ddp.step(batch)
        return ddp


@dataclass
class RankSystem:
    """A way to train a batch. If its work goes on between calls, ``num_filling`` batches fill its pipeline.

    Without an ``engine``, ``wait`` returns once that work is done.
    """

    step: Callable[[Any], Any]
    engine: Wavelet | None = None
    num_filling: int = 0
    wait: Callable[[], object] = lambda: None

    @classmethod
    def of_engine(cls, name: str, training: RankTraining) -> RankSystem:
        """Return the system of that name in `ENGINE_OPTIONS`, which has trained no batch yet."""
        options = ENGINE_OPTIONS[name]
        engine = Wavelet(*training.build(), training.loss, **options)
        if "exchange" in options:  # one update is in flight
            return cls(engine.step, engine, options.get("accumulate", 1))
        return cls(engine.step, engine, NUM_FILLING if "update" in options else 0)

    def drain(self) -> None:
        """Finish the exchanges and updates that are in flight."""
        (self.engine.drain if self.engine else self.wait)()

    def turn(self, filling: Sequence[Any], batches: Sequence[Any]) -> Turn:
        """Train on ``filling``, and then time ``batches``. As much is in flight at the clock's start as at its stop."""
        dist.barrier()
        results = [self.step(batch) for batch in filling]
        times = [time.perf_counter()]
        for batch in batches:
            results.append(self.step(batch))
            times.append(time.perf_counter())
        self.drain()
        steps = gather([end - start for start, end in itertools.pairwise(times)])
        return Turn(max(map(statistics.fmean, steps)), steps, times, results)


class Turn(NamedTuple):
    """The measurement of a system's turn."""

    seconds: float
    """The slower rank's mean time for a batch."""
    steps: list[list[float]]
    """Each rank's time for each batch."""
    times: list[float]
    """This rank's clock before the first timed batch, and after each."""
    results: list[Any]
    """What this rank's steps have returned, including those that filled the pipeline."""


class TunedDdp(NamedTuple):
    """The rate at which a link is as slow as a batch, and the DDP that is fastest at that rate."""

    ddp: DdpLoop
    gradient_bytes: int
    bucket_mb: float
    trial_seconds: dict[float, float]
    plain_seconds: float
    bits_per_second: int


def tune(training: RankTraining, link: SlowLink) -> TunedDdp:
    """Slow the link until the whole gradient's all-reduce takes as long as a plain batch, and try DDP's buckets."""
    candidates = {size: training.warm_ddp(size, link.ddp_hook) for size in _BUCKETS_MB}
    first = candidates[_BUCKETS_MB[0]]
    plain_steps = RankSystem(first.step_alone).turn([], training.batches[:NUM_WARM_UP]).steps
    plain_seconds = statistics.median(itertools.chain(*plain_steps))
    gradient_bytes = sum(weight.nbytes for weight in first.model.parameters() if weight.requires_grad)
    rate = calibrate(link, gradient_bytes, plain_seconds)
    best, trial_seconds = try_buckets(candidates.__getitem__, training.batches[0], candidates)
    return TunedDdp(candidates[best], gradient_bytes, best, trial_seconds, plain_seconds, rate)
