"""A model that lies on two ranks: model parallelism, pipelines, FSDP2, and waves over FSDP2; and what limits them.

python benchmarks/model-parallel/run.py
python benchmarks/model-parallel/run.py --rate 500mbit

All train the same transformer, whose blocks differ in size, with batches of as many samples; each system in fresh
processes on two hosts of one core, in turn, round by round. Pipelines are cut where that is fastest, and take the best
number of micro-batches, which the first round finds. Ctrl-C ends it with a table of the runs that are done.
"""

from __future__ import annotations

import argparse
import functools
import json
import os
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B, ScheduleGPipe

import wavelet
from wavelet.bench.hosts import Hosts
from wavelet.exchange.transport.fsdp import send_both_ways
from wavelet.report.machine import machine, versions
from wavelet.report.progress import Bar
from wavelet.text.tables import Table, as_text, significant

WIDTH, LENGTH, BATCH, VOCABULARY = 256, 64, 32, 256
SIZES = (1, 4, 2, 8, 1, 4)
"""Of each block's perceptron, in widths."""
MICRO_BATCHES = (2, 4, 8)
WARM_UP = 4
TRIED = 3
"""Steps by which a pipeline is judged."""


class Training(NamedTuple):
    """Of one system: a batch, and to wait for what still runs after the last one."""

    step: Callable[[], object]
    drain: Callable[[], object] = lambda: None


class Block(nn.Module):
    """Attention, and a perceptron that is wider in some blocks."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self.norm, self.attention = nn.LayerNorm(WIDTH), nn.MultiheadAttention(WIDTH, 4, batch_first=True)
        wide = WIDTH * size
        self.rest = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, wide), nn.GELU(), nn.Linear(wide, WIDTH))

    def forward(self, x: Tensor) -> Tensor:
        """The same shape."""
        inner = self.norm(x)
        x = x + self.attention(inner, inner, inner, need_weights=False)[0]
        out: Tensor = x + self.rest(x)
        return out


def whole() -> nn.Sequential:
    """The layers, the same on each rank."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(VOCABULARY, WIDTH), *map(Block, SIZES), nn.Linear(WIDTH, VOCABULARY))


def sharded(*, stay: bool, ours: bool = False) -> nn.Module:
    """Each block in parts on all ranks; its weights may stay there from its forward to its backward.

    Some exchange them as `wavelet.planning.shard` lets them.
    """
    model = whole()
    for block in model:
        fully_shard(block, reshard_after_forward=not stay)
    fully_shard(model)
    if ours:
        send_both_ways(model)
    return model


def entropy(logits: Tensor, targets: Tensor) -> Tensor:
    """Of the next character."""
    return nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


def loss(model: nn.Module, batch: Tensor) -> Tensor:
    """For ranks that have a part of the samples."""
    return entropy(model(batch[:, :-1]), batch[:, 1:])


def job(*, seed: int = 0, batch_size: int = BATCH // 2) -> wavelet.Job:
    """The whole model with a rank's share of a batch, for ``wavelet profile``."""
    model = whole()
    batches = [draw(batch_size) for _ in range(16)]
    return wavelet.Job(model, adamw(model), loss, batches, samples_per_batch=batch_size, seed=seed, name="transformer")


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    """For all."""
    return torch.optim.AdamW(model.parameters(), lr=1e-4)


def draw(samples: int) -> Tensor:
    """A batch."""
    return torch.randint(0, VOCABULARY, (samples, LENGTH + 1))


def pipeline(rank: int, kind: Any, cut: int, micro_batches: int) -> Training:
    """The first ``cut`` layers on rank 0, the others on rank 1."""
    layers = whole()
    mine = layers[:cut] if rank == 0 else layers[cut:]
    optimizer = adamw(mine)
    schedule = kind(PipelineStage(mine, rank, 2, torch.device("cpu")), micro_batches, loss_fn=entropy)
    batch = draw(BATCH)

    def step() -> None:
        schedule.step(*([batch[:, :-1]] if rank == 0 else []), **({"target": batch[:, 1:]} if rank else {}))
        optimizer.step()
        optimizer.zero_grad()

    return Training(step)


def best(rank: int, kind: Any, counts: Sequence[int], known: Path) -> Training:
    """The fastest pipeline: first the place of the cut, then the number of micro-batches, each by several steps.

    What the first round has found is kept in the file ``known``.
    """
    if known.exists():
        return pipeline(rank, kind, *json.loads(known.read_text(encoding="ascii")))

    def seconds(cut: int, count: int) -> float:
        step, _ = pipeline(rank, kind, cut, count)
        step()
        start = time.perf_counter()
        for _ in range(TRIED):
            step()
        taken = torch.tensor(time.perf_counter() - start)
        dist.all_reduce(taken)
        return taken.item()

    usual = counts[len(counts) // 2]
    cut = min(range(1, len(SIZES) + 2), key=lambda cut: seconds(cut, usual))
    count = min(counts, key=lambda count: seconds(cut, count))
    if rank == 0:
        known.write_text(json.dumps([cut, count]), encoding="ascii")
    return pipeline(rank, kind, cut, count)


def plain(make: Callable[[], nn.Module]) -> Training:
    """The ordinary loop, with half of each batch."""
    model = make()
    optimizer, batch = adamw(model), draw(BATCH // 2)

    def step() -> None:
        loss(model, batch).backward()
        optimizer.step()
        optimizer.zero_grad()

    return Training(step)


def waves(update: str, *, stay: bool) -> Training:
    """The same in two waves."""
    make = functools.partial(sharded, stay=stay)
    model = make()
    engine = wavelet.Wavelet(model, adamw(model), loss, replicate=make, update=update)
    batch = draw(BATCH // 2)
    return Training(lambda: engine.step(batch), engine.drain)


SYSTEMS: dict[str, Callable[[int, Path], Training]] = {
    "model parallelism": lambda rank, known: best(rank, ScheduleGPipe, (1,), known),
    "GPipe": lambda rank, known: best(rank, ScheduleGPipe, MICRO_BATCHES, known),
    "1F1B": lambda rank, known: best(rank, Schedule1F1B, MICRO_BATCHES, known),
    "FSDP2": lambda rank, known: plain(lambda: sharded(stay=False)),
    "FSDP2, weights stay": lambda rank, known: plain(lambda: sharded(stay=True)),
    "FSDP2 by planning.shard": lambda rank, known: plain(lambda: sharded(stay=False, ours=True)),
    "… weights stay": lambda rank, known: plain(lambda: sharded(stay=True, ours=True)),
    "waves": lambda rank, known: waves("predicted", stay=False),
    "waves, weights stay": lambda rank, known: waves("predicted", stay=True),
    "waves, neighbour": lambda rank, known: waves("neighbour", stay=False),
    "waves, neighbour, weights stay": lambda rank, known: waves("neighbour", stay=True),
    "the limit: no exchange": lambda rank, known: plain(whole),
}


def rank_main(name: str, seconds: str, meet: str, known: str, rank: str) -> None:
    """Train on one of the two ranks, and print what that took."""
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    dist.init_process_group("gloo", init_method=f"file://{meet}", rank=int(rank), world_size=2)
    empty = _resident("VmRSS")
    step, drain = SYSTEMS[name](int(rank), Path(known))
    for _ in range(WARM_UP):
        step()
    drain()
    Path("/proc/self/clear_refs").write_text("5", encoding="ascii")  # the most so far begins anew
    start, count, more = time.perf_counter(), 0, torch.ones(())
    while more:
        step()
        count += 1
        more.fill_(time.perf_counter() - start < float(seconds))
        if count % 4 == 0:
            dist.broadcast(more, 0)
        else:
            more.fill_(1)
    drain()
    taken = time.perf_counter() - start
    print(json.dumps({"samples_per_second": count * BATCH / taken, "mib": _resident("VmHWM") - empty}), flush=True)
    os._exit(0)


def _resident(name: str) -> float:
    text = Path("/proc/self/status").read_text(encoding="ascii")
    return next(int(line.split()[1]) / 1024 for line in text.splitlines() if line.startswith(name))


def measure(name: str, seconds: float, rate: str | None, known: Path) -> list[dict[str, float]]:
    """One run: what each rank printed."""
    command = [sys.executable, __file__, "--rank", name, str(seconds)]
    with Hosts(2, rate=rate) as hosts, tempfile.TemporaryDirectory() as folder:
        ranks = [
            subprocess.Popen(
                host.command([*command, f"{folder}/meet", str(known), str(number)]),
                env={**os.environ, **host.environment()},
                stdout=subprocess.PIPE,
                text=True,
            )
            for number, host in enumerate(hosts)
        ]
        return [json.loads(rank.communicate()[0].splitlines()[-1]) for rank in ranks]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rate", help="of each host's link, as 500mbit; no limit if not given")
    parser.add_argument("--seconds", type=float, default=8, help="of a run")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", type=Path)
    given = parser.parse_args()
    found: dict[str, list[list[dict[str, float]]]] = {name: [] for name in SYSTEMS}
    with (
        suppress(KeyboardInterrupt),
        tempfile.TemporaryDirectory() as known,
        Bar("model-parallel", given.rounds * len(SYSTEMS)) as bar,
    ):
        for done in range(given.rounds * len(SYSTEMS)):
            name = list(SYSTEMS)[done % len(SYSTEMS)]
            found[name].append(measure(name, given.seconds, given.rate, Path(known, name)))
            bar.update(done + 1, name)
    found = {name: runs for name, runs in found.items() if runs}
    rates = {name: median(run[0]["samples_per_second"] for run in runs) for name, runs in found.items()}
    title = f"Two ranks, {given.rate or 'no limit'}"
    columns = ("", "samples/s", "over model parallelism", "MiB of rank 0", "of rank 1")
    table = Table(title, columns, numbers=columns[1:])
    for name, runs in found.items():
        held = [f"{median(run[rank]['mib'] for run in runs):.0f}" for rank in range(2)]
        table.row(name, significant(rates[name], 3), f"{rates[name] / rates['model parallelism']:.2f}", *held)
    print(as_text(table))
    if given.json:
        text = json.dumps({"machine": machine(), "versions": versions(), "rate": given.rate, "runs": found}, indent=1)
        given.json.write_text(text + "\n", encoding="utf-8")


if __name__ == "__main__":
    rank_main(*sys.argv[2:]) if sys.argv[1:2] == ["--rank"] else main()
