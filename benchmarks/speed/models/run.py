"""Each family of models and each built-in job: does the default engine compute the plain loop's gradient, and how fast?

    python benchmarks/speed/models/run.py --json benchmarks/speed/models/results.json

README.md beside this file explains the columns.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import random
import sys
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Any

import torch
from torch import Tensor, nn

import wavelet
import wavelet.jobs
from wavelet._utils.text.tables import Table, as_text, ratio
from wavelet.devices.allocator import allocator_in_use
from wavelet.model.loss import split_result
from wavelet.tools.bench.provenance import provenance
from wavelet.tools.report.progress import Bar

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers.families import NUM_SAMPLES, Family, families
from helpers.held_memory import most_held_in_place

COLUMNS = ("model", "speed", "low–high", "plain ms", "extra ms", "gradient", "as if large", "reproducible", "memory")


@dataclass(frozen=True)
class Row:
    """The results of one family. The times are those of a step, for each round."""

    name: str
    schedule: str
    plain_ms: Sequence[float]
    wavelet_ms: Sequence[float]
    gradient_error: float
    large_gradient_error: float
    large_schedule: str
    reproducible: bool
    held: float | None
    note: str

    @property
    def speed(self) -> list[float]:
        """Over the plain loop's, for each round."""
        return [plain / ours for plain, ours in zip(self.plain_ms, self.wavelet_ms, strict=True)]

    @property
    def extra_ms(self) -> float:
        """The median time that the engine adds to a step."""
        return median(ours - plain for plain, ours in zip(self.plain_ms, self.wavelet_ms, strict=True))


def built_in(name: str) -> Family:
    """A built-in job as a family, with the job's own batch size, optimizer and clipping."""
    job = wavelet.jobs.load(name)

    def optimizers(model: nn.Module) -> list[torch.optim.Optimizer]:
        return [type(job.optimizer)([{**job.optimizer.defaults, "params": model.parameters()}])]

    return Family(
        name,
        lambda: (wavelet.jobs.load(name).model, job.loss),
        lambda _: next(iter(job.loader)),
        optimizers,
        {"clip_grad_norm": job.clip_grad_norm},
    )


def made(family: Family) -> tuple[nn.Module, Any, list[torch.optim.Optimizer]]:
    """The model as it begins, its loss and its optimizers; random numbers begin anew too."""
    torch.manual_seed(0)
    model, loss = family.make()
    optimizers = family.optimizers(model)
    torch.manual_seed(1)
    return model, loss, optimizers


def budget_kept(family: Family, batches: Sequence[Any]) -> float:
    """What an engine that promises ``budget="1x"`` holds at most, by memray, over what it promised."""
    model, loss, optimizers = made(family)
    with wavelet.Wavelet(model, optimizers, loss, budget="1x", **family.options) as engine:

        def train() -> None:
            for batch in batches:
                engine.step(batch)
            engine.drain()

        train()
        assert engine.plan is not None
        return most_held_in_place(model, optimizers, train) / (engine.plan.resting_bytes + engine.plan.peak_step_bytes)


def autocasting(family: Family) -> Any:
    """As the engine would."""
    dtype = family.options.get("autocast")
    return nullcontext() if dtype is None else torch.autocast("cpu", dtype=dtype)


def without_dropout(model: nn.Module) -> None:
    """Set every dropout probability to zero. The model stays in training mode, so BatchNorm still couples samples."""
    for module in model.modules():
        if isinstance(module, nn.Dropout):
            module.p = 0.0
        for name, value in vars(module).items():
            if "dropout" in name and isinstance(value, float):
                setattr(module, name, 0.0)


def gradient_error(family: Family, batch: Any) -> tuple[float, str]:
    """The relative L2 distance of the engine's gradient from the unsplit plain loop's, and the engine's schedule."""
    plain, loss, _ = made(family)
    without_dropout(plain)
    with autocasting(family):
        value, _, _ = split_result(loss(plain, batch))
    value.backward()
    model, loss, optimizers = made(family)
    without_dropout(model)
    with wavelet.Wavelet(model, optimizers, loss, **family.options) as engine:
        engine.backward(batch)
        if [each.grad is None for each in model.parameters()] != [each.grad is None for each in plain.parameters()]:
            return math.inf, str(engine.schedule)
        ours, expected = flat_gradient(model), flat_gradient(plain)
        return float((ours - expected).norm() / expected.norm()), str(engine.schedule)


def flat_gradient(model: nn.Module) -> Tensor:
    """All gradients in one vector."""
    return torch.cat([each.grad.to_dense().flatten() for each in model.parameters() if each.grad is not None]).double()


def reproducible(family: Family, batches: Sequence[Any], **options: Any) -> bool:
    """Whether two runs with dropout end with the same bits, though one of them sleeps at random."""

    def weights(pause: float) -> Iterator[Tensor]:
        model, loss, optimizers = made(family)
        pauses = random.Random(1)

        def disturbed(model: nn.Module, batch: Any) -> Any:
            time.sleep(pauses.choice([0, pause]))
            return loss(model, batch)

        with wavelet.Wavelet(model, optimizers, disturbed, **family.options, **options) as engine:
            for batch in batches:
                engine.step(batch)
        return model.parameters()

    return all(map(torch.equal, weights(0), weights(0.003)))


def plain_step(family: Family) -> Callable[[Any], None]:
    """The plain loop's step, doing all that the family's options ask of the engine."""
    model, loss, optimizers = made(family)
    forward = torch.compile(model) if family.options.get("compile") else model
    clip, after_update = family.options.get("clip_grad_norm"), family.options.get("after_update")

    def step(batch: Any) -> None:
        with autocasting(family):
            value = loss(forward, batch)
        (value["loss"] if isinstance(value, dict) else value).backward()
        if clip:
            nn.utils.clip_grad_norm_(model.parameters(), clip)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        if after_update:
            with torch.no_grad():
                after_update(model)

    return step


def step_times(family: Family, batches: Sequence[Any], seconds: float, rounds: int) -> list[list[float]]:
    """Milliseconds a step of the plain loop and of the engine, which take turns on the same batches."""

    def timed(step: Callable[[Any], Any], count: int) -> float:
        start = time.perf_counter()
        for batch in itertools.islice(itertools.cycle(batches), count):
            step(batch)
        return 1e3 * (time.perf_counter() - start) / count

    model, loss, optimizers = made(family)
    times: list[list[float]] = [[], []]
    with wavelet.Wavelet(model, optimizers, loss, **family.options) as engine:
        steps = plain_step(family), engine.step
        for step in steps:
            timed(step, 3)
        count = math.ceil(1e3 * seconds / min(timed(step, 2) for step in steps))
        for number in range(rounds):
            for index in (1, 0) if number % 2 else (0, 1):
                times[index].append(timed(steps[index], count))
    return times


def study(family: Family, seconds: float, rounds: int, *, memory: bool) -> Row:
    """All that the table says of a family."""
    torch.manual_seed(2)
    batches = [family.batch(4 * NUM_SAMPLES) for _ in range(8)]
    error, schedule = gradient_error(family, batches[0])
    times = step_times(family, batches, seconds, rounds)
    with wavelet.testing.as_large_model():
        large = gradient_error(family, batches[0])
        same = reproducible(family, batches[:2])
    held = budget_kept(family, batches) if memory else None
    return Row(family.name, schedule, *times, error, *large, same, held, family.note)


def cells(row: Row) -> list[str]:
    """A line of the table."""
    return [
        row.name,
        ratio(median(row.speed)),
        f"{min(row.speed):.2f}–{max(row.speed):.2f}",
        f"{median(row.plain_ms):.2f}",
        f"{row.extra_ms:+.2f}",
        *(f"{error:.0e}" if error else "0" for error in (row.gradient_error, row.large_gradient_error)),
        "yes" if row.reproducible else "NO",
        ratio(row.held),
        row.schedule,
    ]


def table(rows: Sequence[Row]) -> str:
    """For people."""
    shown = Table("Models", (*COLUMNS, "schedule"), numbers=COLUMNS[1:])
    for row in rows:
        shown.row(*cells(row))
    return as_text(shown, width=220)


def markdown(rows: Sequence[Row]) -> str:
    """For the documentation."""
    lines = [[*COLUMNS, "schedule", ""], ["---", *["--:"] * len(COLUMNS[1:]), "---", "---"]]
    lines += [[*cells(row), row.note] for row in rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="names that contain one of these, separated by commas")
    parser.add_argument("--seconds", type=float, default=0.2, help="of each timed run")
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--memory", action="store_true", help="also measure whether a budget is kept")
    parser.add_argument("--json", type=Path)
    parser.add_argument("--markdown", action="store_true", help="print the table as Markdown")
    given = parser.parse_args()
    warnings.simplefilter("ignore")
    torch.set_flush_denormal(True)
    everything = [*families(), *map(built_in, wavelet.jobs.names())]
    chosen = [each for each in everything if any(part in each.name.lower() for part in given.only.lower().split(","))]
    rows = []
    with Bar("models", len(chosen)) as bar:
        for family in chosen:
            rows.append(study(family, given.seconds, given.rounds, memory=given.memory))
            bar.update(len(rows), family.name)
    print(markdown(rows) if given.markdown else table(rows))
    slow = [row.name for row in rows if median(row.speed) < 0.95 and row.extra_ms > 0.3]
    wrong = [row.name for row in rows if not (row.gradient_error <= 1e-5 and row.large_gradient_error <= 1e-5)]
    print("\nBelow 0.95 × and more than 0.3 ms a step slower:", "; ".join(slow) or "none")
    print("Gradient error above 1e-5:", "; ".join(wrong) or "none")
    if given.json:
        entries = [{**asdict(row), "speed": row.speed, "extra_ms": row.extra_ms} for row in rows]
        found = {**provenance(), "allocator": allocator_in_use(), "rows": entries}
        given.json.write_text(json.dumps(found, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
