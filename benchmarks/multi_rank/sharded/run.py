"""Compares ways to shard a model over two ranks: model parallelism, pipelines, FSDP2, and Wavelet over FSDP2.

    python benchmarks/multi_rank/sharded/run.py FOLDER
    python benchmarks/multi_rank/sharded/run.py --models transformer --rate 500mbit --rows fsdp default

The models are a transformer whose blocks differ in size, and pretrained MiniLM on Banking77. Rows take turns on the
same batches, on two hosts, with fused AdamW and the pool allocator. Pipelines use the cut and number of microbatches
that a short trial finds fastest. Then each row runs its first steps in fresh processes, for its peak resident memory.
"""

from __future__ import annotations

import argparse
import itertools
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B, ScheduleGPipe

import wavelet
from wavelet.exchange.transport.fsdp import send_both_ways
from wavelet.jobs import FineTuning, Job, load
from wavelet.jobs.loops import PlainLoop, WavesLoop
from wavelet.jobs.position import LoaderPosition
from wavelet.tools.bench import scripts
from wavelet.tools.bench.turns import speedups, take_turns
from wavelet.tools.report.machine import peak_resident_bytes

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness

WIDTH, LENGTH, BATCH, VOCABULARY = 256, 64, 32, 256
SIZES = (1, 4, 2, 8, 1, 4)
"""Of each block's perceptron, in widths."""
CUTS = (3, 4, 5)
"""How many layers the first stage may have. Equal work lies between 4 and 5."""
WARM_UP, STEPS, MEMORY_STEPS = 3, 2, 5


class ShardedSystem(NamedTuple):
    """A system.

    Args:
        title: in the table.
        schedule: the class of a pipeline's schedule.
        microbatches: the counts that a pipeline tries.
        stay: whether weights stay gathered from a block's forward to its backward; None for an unsharded model.
        duplex: whether a plain loop uses the collectives of `wavelet.planning.shard`.
        update: the engine's rule; None for no engine.
    """

    title: str
    schedule: Any = None
    microbatches: Sequence[int] = (2, 4, 8)
    stay: bool | None = False
    duplex: bool = False
    update: str | None = None


ROWS = {
    "vanilla": ShardedSystem("model parallelism", ScheduleGPipe, (1,)),
    "gpipe": ShardedSystem("GPipe", ScheduleGPipe),
    "1f1b": ShardedSystem("1F1B", Schedule1F1B),
    "fsdp": ShardedSystem("FSDP2"),
    "default": ShardedSystem("Wavelet", update="synchronous"),
    "fsdp-stay": ShardedSystem("FSDP2, weights stay", stay=True),
    "default-stay": ShardedSystem("Wavelet, weights stay", stay=True, update="synchronous"),
    "shard": ShardedSystem("FSDP2 by planning.shard", duplex=True),
    "shard-stay": ShardedSystem("FSDP2 by planning.shard, weights stay", stay=True, duplex=True),
    "predicted": ShardedSystem("Wavelet predicted", update="predicted"),
    "predicted-stay": ShardedSystem("Wavelet predicted, weights stay", stay=True, update="predicted"),
    "neighbour": ShardedSystem("Wavelet neighbour", update="neighbour"),
    "neighbour-stay": ShardedSystem("Wavelet neighbour, weights stay", stay=True, update="neighbour"),
    "alone": ShardedSystem("unsharded plain loop, no exchange", stay=None),
}
MODELS = {
    "transformer": [row for row in ROWS if row not in ("shard-stay", "predicted-stay", "neighbour-stay")],
    "minilm": ["fsdp", "default", "fsdp-stay"],
}
"""The rows that run unless others are selected."""


class RowTraining(NamedTuple):
    """A row's step, its batches, and its engine if it has one."""

    step: Callable[[Any], object]
    batches: list[Any]
    engine: wavelet.Wavelet | None = None


class UnevenBlock(nn.Module):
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
    return nn.Sequential(nn.Embedding(VOCABULARY, WIDTH), *map(UnevenBlock, SIZES), nn.Linear(WIDTH, VOCABULARY))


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
    return torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)


def draw(samples: int) -> Tensor:
    """A batch."""
    return torch.randint(0, VOCABULARY, (samples, LENGTH + 1))


def pipeline(row: ShardedSystem, count: int, cut: int, microbatches: int) -> RowTraining:
    """Put the first ``cut`` layers on rank 0 and the others on rank 1. Both see all samples of ``count`` batches."""
    rank = dist.get_rank()
    stage = whole()[:cut] if rank == 0 else whole()[cut:]
    optimizer = adamw(stage)
    schedule = row.schedule(PipelineStage(stage, rank, 2, torch.device("cpu")), microbatches, loss_fn=entropy)

    def step(batch: Tensor) -> None:
        schedule.step(*([batch[:, :-1]] if rank == 0 else []), **({"target": batch[:, 1:]} if rank else {}))
        optimizer.step()
        optimizer.zero_grad()

    return RowTraining(step, [draw(BATCH) for _ in range(count)])


def tune(row: ShardedSystem) -> dict[str, int]:
    """Find a pipeline's fastest cut, and then its fastest number of microbatches."""

    @cache
    def seconds(cut: int, microbatches: int) -> float:
        training = pipeline(row, 3, cut, microbatches)
        return min(timed(training, [batch]) for batch in training.batches)

    cut = min(CUTS, key=lambda cut: seconds(cut, row.microbatches[len(row.microbatches) // 2]))
    return {"cut": cut, "microbatches": min(row.microbatches, key=partial(seconds, cut))}


def sharded_job(model: str, folder: str, row: ShardedSystem) -> Job:
    """Return a job with each block sharded over the ranks."""
    made = job() if model == "transformer" else load(model, fine_tuning=FineTuning(folder))
    module = made.model
    if row.stay is not None:
        for block in module if model == "transformer" else (module.bert.embeddings, *module.bert.encoder.layer):
            fully_shard(block, reshard_after_forward=not row.stay)
        fully_shard(module)
    if row.duplex:
        send_both_ways(module)
    return replace(made, optimizer=adamw(module))


def start(model: str, folder: str, row: ShardedSystem, count: int, settings: dict[str, int]) -> RowTraining:
    """Make a row, with ``count`` batches."""
    if row.schedule:
        return pipeline(row, count, **settings)
    made = sharded_job(model, folder, row)
    batches = list(itertools.islice(LoaderPosition(made.loader), count))
    if row.update is None:
        return RowTraining(PlainLoop(made).step, batches)
    replicas = {"update": row.update, "replicate": lambda: sharded_job(model, folder, row).model}
    engine = WavesLoop(made, **({} if row.update == "synchronous" else replicas)).engine
    return RowTraining(engine.step, batches, engine)


def timed(training: RowTraining, batches: Sequence[Any]) -> float:
    """Return the slower rank's seconds per step. An asynchronous rule starts and ends with a full pipeline."""
    step, _, engine = training
    dist.barrier()
    for batch in [*batches, *batches][-engine.waves - 1 :] if engine and engine.update != "synchronous" else ():
        step(batch)
    started = time.perf_counter()
    for batch in batches:
        step(batch)
    seconds = (time.perf_counter() - started) / len(batches)
    if engine:
        engine.drain()
    return max(scripts.gather(seconds))


def measure_speed(model: str, folder: str, path: str, case: str, rows: list[str], rounds: int) -> None:
    """Let the rows take turns."""
    trainings, results, about = {}, {}, harness.conditions()
    for row in rows:
        settings = tune(ROWS[row]) if ROWS[row].schedule else {}
        trainings[row] = training = start(model, folder, ROWS[row], WARM_UP + rounds * STEPS, settings)
        warm_up = WARM_UP * timed(training, training.batches[:WARM_UP])
        results[row] = {"settings": settings, "warm_up_seconds": warm_up, "seconds": [], "schedules": []}

    def turn(row: str, number: int) -> None:
        training = trainings[row]
        results[row]["seconds"].append(timed(training, training.batches[WARM_UP + number * STEPS :][:STEPS]))
        results[row]["schedules"] += [str(training.engine.schedule)] if training.engine else []

    take_turns(rows, rounds, turn, after_round=lambda _: harness.store_case(path, case, {**about, "rows": results}))
    for training in trainings.values():
        if training.engine:
            training.engine.close()


def measure_memory(model: str, folder: str, path: str, case: str, row: str) -> None:
    """Add a row's peak memory from the start of its processes, and that of the imports, to its results."""
    stored = harness.read_cases(path)[case]
    adamw(nn.Linear(1, 1))  # the first optimizer imports torch's compiler
    if model == "minilm":
        import_module("transformers.models.bert.modeling_bert")
    imported, result = peak_resident_bytes(), stored["rows"][row]
    step, batches, engine = start(model, folder, ROWS[row], MEMORY_STEPS, result["settings"])
    with engine or nullcontext():
        for batch in batches:
            step(batch)
    result.update(peak_resident_bytes=scripts.gather(peak_resident_bytes()), import_bytes=scripts.gather(imported))
    harness.store_case(path, case, stored)


def report(case: str, rows: dict[str, Any]) -> None:
    """Print medians and ranges of paired rounds, and the memory of the rank that takes more."""

    def speedup(row: str, other: str) -> str:
        return scripts.spread(speedups(rows[row]["seconds"], over=rows.get(other, {}).get("seconds", ())))

    def memory(sizes: dict[str, int], row: str) -> str:
        if row not in sizes:
            return "–"
        return f"{sizes[row] / 2**20:.0f}" + (f" ({sizes[row] / sizes['fsdp']:.2f} ×)" if "fsdp" in sizes else "")

    peaks = {row: max(each["peak_resident_bytes"]) for row, each in rows.items() if "peak_resident_bytes" in each}
    grown = {row: peak - max(rows[row]["import_bytes"]) for row, peak in peaks.items()}
    others = [row for row in ("fsdp", "vanilla") if row in rows]
    table = [
        [
            ROWS[row].title,
            scripts.spread(each["seconds"], ".3f"),
            *(speedup(row, other) for other in others),
            memory(peaks, row),
            memory(grown, row),
        ]
        for row, each in rows.items()
    ]
    columns = ("", "s/step", *(f"× {ROWS[other].title}" for other in others), "peak MiB", "without imports")
    scripts.print_markdown(case, columns, table)
    print()
    for row, each in rows.items():
        if note := each["settings"] or "".join(each["schedules"][-1:]):
            print(f"{ROWS[row].title}: {note}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", nargs="?", help="with banking77-train.csv, for MiniLM")
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--rows", nargs="+", choices=ROWS, help="pipelines run only the transformer")
    parser.add_argument("--rate", help="of each host's link, as 500mbit; no limit if not given")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--no-memory", action="store_true")
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args()
    if "minilm" in given.models:
        harness.download("minilm", given.folder)
    done = []
    for model in given.models:
        case = f"{model}, {given.rate or 'unlimited link'}"
        rows = [row for row in given.rows or MODELS[model] if model == "transformer" or not ROWS[row].schedule]
        task = {"model": model, "folder": given.folder, "path": given.json, "case": case}
        done.append(harness.run_ranks(measure_speed, given.rate, rows=rows, rounds=given.rounds, **task))
        if done[-1]:
            done += [
                harness.run_ranks(measure_memory, given.rate, row=row, **task) for row in rows if not given.no_memory
            ]
            report(case, harness.read_cases(given.json)[case]["rows"])
    if not all(done):
        raise SystemExit(f"{done.count(False)} of {len(done)} runs failed.")


if __name__ == "__main__":
    main()
