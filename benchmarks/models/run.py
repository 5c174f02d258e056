"""Each family of models: is it the plain loop's training, and how fast?

    python benchmarks/models/run.py --json benchmarks/models/results.json

*Plain loop's*: ten updates with ``update="synchronous"`` end with the weights of a plain loop that takes the same parts
of each batch, one after the other. *Reproducible*: with the default rule two runs, one of them disturbed, end with the
same bits. *Memory*: with ``budget="1x"``, the most that memray sees the engine hold, over what was promised. *Speed*:
samples a second of the default rule over the plain loop's with whole batches, in turn.
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import sys
import time
import warnings
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import wavelet
from wavelet.microbatches.samples import Samples
from wavelet.report.machine import machine, versions
from wavelet.report.progress import Bar
from wavelet.text.tables import Table, as_text, significant
from wavelet.training.loss import split_result

sys.path.insert(0, str(Path(__file__).parents[1]))

from memory.worker import most_held
from models.families import NUM_SAMPLES, Family, families

NUM_UPDATES = 10
NUM_WAVES = 2


@dataclass(frozen=True)
class Row:
    """What was found of a family.

    Args:
        name: of the family.
        equal: ``bitwise``, ``to rounding`` with the largest difference beside it, or what was refused.
        reproducible: whether two runs of the default rule had the same bits, whatever the timing.
        held: in a budget of ``"1x"``, the most memory over what was promised.
        speed: over the plain loop's, for each round.
        note: of the family.
    """

    name: str
    equal: str
    reproducible: bool
    held: float
    speed: Sequence[float]
    note: str


def plain_parts(family: Family, batches: Sequence[Any]) -> list[Tensor]:
    """The weights after a loop that takes each batch in parts."""
    model, loss, optimizers = made(family)
    samples, follows = Samples(), family.options.get("after_update", lambda _: None)
    weights = [parameter for parameter in model.parameters() if parameter.requires_grad]
    for batch in batches:
        total: list[Tensor | None] = [None] * len(weights)
        parts = samples.divide(batch, NUM_WAVES)
        for part in parts:
            with autocasting(family):
                value, _, _ = split_result(loss(model, part.batch))
            value.backward()
            gradients = [parameter.grad for parameter in weights]
            total = [
                new if old is None else old if new is None else old + new
                for old, new in zip(total, gradients, strict=True)
            ]
            model.zero_grad()
        for parameter, gradient in zip(weights, total, strict=True):
            parameter.grad = None if gradient is None else gradient / len(parts)
        for optimizer in optimizers:
            optimizer.step()
        model.zero_grad()
        with torch.no_grad():
            follows(model)
    return list(model.parameters())


def waves(family: Family, batches: Sequence[Any], *, sleeps: bool = False, **options: Any) -> list[Tensor]:
    """The weights after the engine."""
    model, loss, optimizers = made(family)
    pauses = random.Random(1)

    def disturbed(replica: nn.Module, batch: Any) -> Any:
        time.sleep(pauses.choice([0, 0.003]) if sleeps else 0)
        return loss(replica, batch)

    with wavelet.Wavelet(model, optimizers, disturbed, **family.options, **options) as engine:
        for batch in batches:
            engine.step(batch)
    return list(model.parameters())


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
        return most_held(engine, train) / (engine.plan.resting_bytes + engine.plan.peak_step_bytes)


def autocasting(family: Family) -> Any:
    """As the engine would."""
    dtype = family.options.get("autocast")
    return nullcontext() if dtype is None else torch.autocast("cpu", dtype=dtype)


def compared(mine: Sequence[Tensor], theirs: Sequence[Tensor]) -> str:
    """In words."""
    if all(map(torch.equal, mine, theirs)):
        return "bitwise"
    furthest = max(
        ((a - b).abs().max() / b.abs().max().clamp(min=1e-6)).item()
        for a, b in zip(mine, theirs, strict=True)
        if a.numel()
    )
    return f"to rounding ({furthest:.0e})" if furthest < 1e-3 else f"NO ({furthest:.0e})"


def speeds(family: Family, batches: Sequence[Any], seconds: float, rounds: int) -> list[float]:
    """Of the default rule over the plain loop, in turn."""
    found = []
    for _ in range(rounds):
        torch.set_num_threads(NUM_WAVES)
        model, loss, optimizers = made(family)

        def step(batch: Any, model: nn.Module = model, loss: Any = loss, optimizers: Any = optimizers) -> None:
            model.zero_grad()
            with autocasting(family):
                value, _, _ = split_result(loss(model, batch))
            value.backward()
            for optimizer in optimizers:
                optimizer.step()

        plain = rate(step, batches, seconds)
        model, loss, optimizers = made(family)
        with wavelet.Wavelet(model, optimizers, loss, **family.options) as engine:
            found.append(rate(engine.step, batches, seconds, engine.drain) / plain)
    return found


def rate(
    step: Callable[[Any], Any], batches: Sequence[Any], seconds: float, end: Callable[[], None] = lambda: None
) -> float:
    """Batches a second, after a few."""
    for batch in batches[:6]:
        step(batch)
    end()
    count, start = 0, time.perf_counter()
    while time.perf_counter() - start < seconds:
        step(batches[count % len(batches)])
        count += 1
    end()
    return count / (time.perf_counter() - start)


def checked(family: Family, num_updates: int = NUM_UPDATES) -> tuple[str, bool]:
    """How the plain loop's rule compares with it, and whether the default rule is reproducible."""
    torch.manual_seed(2)
    batches = [family.batch(NUM_SAMPLES) for _ in range(num_updates)]
    torch.set_num_threads(1)
    equal = compared(waves(family, batches, update="synchronous"), plain_parts(family, batches))
    quiet, disturbed = waves(family, batches), waves(family, batches, sleeps=True)
    return equal, all(map(torch.equal, quiet, disturbed))


def study(family: Family, seconds: float, rounds: int) -> Row:
    """All that the table says of a family."""
    try:
        equal, same = checked(family)
    except ValueError as error:
        return Row(family.name, f"refused: {error}", False, 0.0, [], family.note)
    larger = [family.batch(4 * NUM_SAMPLES) for _ in range(8)]
    rates = speeds(family, larger, seconds, rounds)
    return Row(family.name, equal, same, budget_kept(family, larger), rates, family.note)


def table(rows: Sequence[Row]) -> str:
    """For people."""
    shown = Table(
        "Models", ("model", "plain loop's", "reproducible", "memory", "speed", ""), numbers=("memory", "speed")
    )
    for row in rows:
        speed = significant(statistics.median(row.speed)) if row.speed else "–"
        shown.row(row.name, row.equal, "yes" if row.reproducible else "NO", f"{row.held:.2f}", speed, row.note)
    return as_text(shown)


def markdown(rows: Sequence[Row]) -> str:
    """For the documentation."""
    head = "| model | plain loop's | reproducible | memory | speed | |\n|---|---|---|--:|--:|---|"
    lines = [head]
    for row in rows:
        same, speed = "yes" if row.reproducible else "no", statistics.median(row.speed or [0])
        lines.append(f"| {row.name} | {row.equal} | {same} | {row.held:.2f} | {speed:.2f} | {row.note} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="names that contain this")
    parser.add_argument("--seconds", type=float, default=1.0, help="of each timed run")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--markdown", action="store_true", help="print the table as docs/models.md has it")
    given = parser.parse_args()
    warnings.simplefilter("ignore")
    chosen = [family for family in families() if given.only.lower() in family.name.lower()]
    rows = []
    with Bar("models", len(chosen)) as bar:
        for family in chosen:
            rows.append(study(family, given.seconds, given.rounds))
            bar.update(len(rows), family.name)
    print(markdown(rows) if given.markdown else table(rows))
    if given.json:
        found = {"machine": machine(), "versions": versions(), "rows": list(map(asdict, rows))}
        given.json.write_text(json.dumps(found, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
