"""Programs that run unchanged on a release, which saves, and on this version, which continues."""

import contextlib
import copy
from dataclasses import dataclass, field, replace
from pathlib import Path

import torch

import wavelet

from . import job
from .conftest import RELEASES

JOB = job.__file__
CLUSTER = str(Path(__file__).with_name("cluster.toml"))
MORE_STEPS = 11


@dataclass
class Program:
    options: dict = field(default_factory=dict)
    exchange: tuple = ()  # the class's name and its arguments
    saved_at: int = 7  # in the middle of an accumulation, a period and an epoch
    batch_norm: bool = False
    plain_sgd: bool = False
    scaler: bool = False
    scheduler: bool = False
    flush: bool = False
    only: tuple = ()  # the releases that have recorded it, if not all


def since(version):
    releases = tuple(RELEASES)
    return releases[releases.index(version) :]


def under_asynchronous_rules(programs):
    return {
        f"{rule}-{name}": replace(program, options={**program.options, "update": rule}, only=since("0.5.0"))
        for rule in ASYNCHRONOUS_RULES
        for name, program in programs.items()
    }


ASYNCHRONOUS_RULES = ("predicted", "neighbour", "delayed")
WITH_MICROBATCHES = since("0.2.0.early")
SYNCHRONOUS = {"update": "synchronous"}
ONE_RANK = {
    "default": Program(),
    "default-accumulate-2": Program({"accumulate": 2}, scheduler=True),
    "one-wave": Program({"waves": 1}),
    "one-wave-accumulate-3": Program({"waves": 1, "accumulate": 3}),
    "neighbour": Program({"update": "neighbour"}),
    "delayed": Program({"update": "delayed"}),
    "synchronous": Program(SYNCHRONOUS),
    "synchronous-accumulate-2": Program({**SYNCHRONOUS, "accumulate": 2}),
    "synchronous-accumulate-3": Program({**SYNCHRONOUS, "accumulate": 3}, saved_at=8),
    "synchronous-one-wave": Program({**SYNCHRONOUS, "waves": 1, "accumulate": 2}),
    "synchronous-clipped": Program({**SYNCHRONOUS, "clip_grad_norm": 0.3}, scheduler=True),
    "synchronous-scaler": Program({**SYNCHRONOUS, "accumulate": 2}, scaler=True),
    "synchronous-batch-norm": Program(SYNCHRONOUS, batch_norm=True),
    "microbatches": Program({"microbatches": 3}, only=WITH_MICROBATCHES),
    "microbatches-predicted": Program({"microbatches": 2, "update": "predicted"}, only=WITH_MICROBATCHES),
    "predicted": Program({"update": "predicted"}, only=since("0.5.0")),
    "predicted-undivided": Program({"update": "predicted", "divide": False, "accumulate": 2}, only=since("0.5.0")),
    "neighbour-resync": Program({"update": "neighbour", "resync": 2}, only=since("0.5.0")),
    **under_asynchronous_rules(
        {
            "accumulate-2": Program({"accumulate": 2, "clip_grad_norm": 0.3}, scheduler=True),
            "three-waves": Program({"waves": 3}),
            "scaler": Program(scaler=True),
            "batch-norm": Program(batch_norm=True),
            "flushed": Program({"microbatches": 2}, flush=True),
        }
    ),
}
TWO_RANKS = {
    "all-reduce": Program({}, ("AllReduce", {})),
    "all-reduce-synchronous": Program(SYNCHRONOUS, ("AllReduce", {})),
    "all-reduce-synchronous-accumulate-2": Program({**SYNCHRONOUS, "accumulate": 2}, ("AllReduce", {})),
    "bf16": Program({}, ("AllReduce", {"compress": "bf16"})),
    "bf16-synchronous": Program(SYNCHRONOUS, ("AllReduce", {"compress": "bf16"})),
    "powersgd": Program({}, ("AllReduce", {"compress": "powersgd"}), saved_at=13, only=("0.1.0.early",)),
    "powersgd-warming-up": Program({}, ("AllReduce", {"compress": "powersgd"}), only=("0.1.0.early",)),
    "local-sgd": Program({}, ("LocalSGD", {"period": 3, "weights": "samples"}), batch_norm=True),
    "local-sgd-synchronous": Program(SYNCHRONOUS, ("LocalSGD", {"period": 2})),
    "local-sgd-warming-up": Program({}, ("LocalSGD", {"period": 2, "warmup": 5})),
    "bmuf-flushed": Program({}, ("BMUF", {"period": 3}), flush=True),
    "bmuf-nesterov": Program({}, ("BMUF", {"period": 3, "nesterov": True})),
    "bmuf-momentum": Program({}, ("BMUF", {"period": 3, "nesterov": True, "block_momentum": 0.3}), saved_at=5),
    "celgc": Program({}, ("CELGC", {"period": 3, "max_norm": 0.005}), plain_sgd=True),
    "biased": Program({}, ("BiasedLocalSGD", {"period": 3, "periods": [3, 3]})),
    "dream-ddp": Program({}, ("DreamDDP", {"period": 3, "measure": False})),
    "diloco": Program({}, ("DiLoCo", {"period": 3}), only=since("0.1.0")),
    "exact-waves": Program({}, ("AllReduce", {"overlap_forward": True}), scheduler=True, only=since("0.7.0")),
    "exact-waves-accumulate-2": Program(
        {"accumulate": 2}, ("AllReduce", {"overlap_forward": True}), only=since("0.7.0")
    ),
    **under_asynchronous_rules(
        {
            "all-reduce": Program({}, ("AllReduce", {})),
            "bf16-accumulate-2": Program({"accumulate": 2}, ("AllReduce", {"compress": "bf16"})),
            "local-sgd": Program({}, ("LocalSGD", {"period": 3}), batch_norm=True),
        }
    ),
}
TRAIN_FLAGS = {"default": [], **{rule: ["--update", rule] for rule in ("synchronous", *ASYNCHRONOUS_RULES)}}
JSON_COMMANDS = {
    "train": [JOB, "--steps", "12"],
    "profile": [JOB],
    "plan": [JOB, "--budget", "1.5x", "--waves", "2"],
    "simulate": [CLUSTER, "--ranks", "2,4", "--rates", "1gbit"],
}


def names(programs, release):
    return [name for name, program in programs.items() if not program.only or release in program.only]


def train_names(release):
    return [name for name in TRAIN_FLAGS if name not in ASYNCHRONOUS_RULES or release in since("0.5.0")]


def train_command(name, folder, steps):
    return ["train", JOB, *TRAIN_FLAGS[name], "--save", str(folder), "--resume", "auto", "--steps", str(steps)]


@contextlib.contextmanager
def running(program, seed, rank=0):
    """Yield the parts to save or load, and a function that trains and returns weights and optimizer state."""
    made = job.build(seed, program.batch_norm, program.plain_sgd, rank)
    options, batches = dict(program.options), wavelet.LoaderPosition(made.loader)
    if program.exchange:
        name, arguments = program.exchange
        options["exchange"] = getattr(wavelet.exchange, name)(**arguments)
    if program.scaler:
        options["grad_scaler"] = torch.amp.GradScaler("cpu", init_scale=256.0, growth_interval=2)
    if program.scheduler:
        options["scheduler"] = torch.optim.lr_scheduler.ExponentialLR(made.optimizer, 0.9)

    def train(steps):
        for _ in range(steps):
            engine.step(next(batches))
        engine.drain()
        return copy.deepcopy({"model": made.model.state_dict(), "optimizer": made.optimizer.state_dict()["state"]})

    with wavelet.Wavelet(made.model, made.optimizer, made.loss, **options) as engine:
        yield {"engine": engine, "batches": batches}, train
