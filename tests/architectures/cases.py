"""Finds a task, a size and a kind of input with which the plain loop trains an architecture."""

import math
from typing import NamedTuple

from torch import nn

from .batches import Batch, make_batches, styles
from .plain import TOLERANCE, Result, difference, norm, plain_loop
from .recipes import recipe_for
from .shrinking import SIZES, build


class Case(NamedTuple):
    task: str
    style: str
    model: nn.Module
    batches: dict[str, Batch]
    wanted: list[Result]


def find_case(name: str, tasks: list[str], failures: dict[str, str]) -> Case | None:
    """Return the first task, size and kind of input with which the plain loop works, and note why others fail."""
    attempts = [(task, styles(task)) for task in tasks] + [(task, ("text",)) for task in tasks if task == "image-text"]
    for task, inputs in attempts:
        for size in SIZES:
            try:
                model = build(name, task, size)
            except Exception as error:
                failures.setdefault(task, describe(error))
                continue
            for style in inputs:
                try:
                    batches = make_batches(model, task, style)
                    batches = {kind: recipe_for(name).inputs(batch) for kind, batch in batches.items()}
                    wanted = plain_loop(model, list(batches.values()))
                except Exception as error:
                    failures.setdefault(f"{task} with {style}", describe(error))
                    continue
                if not all(0 < norm(result) < math.inf for result in wanted):
                    failures.setdefault(task, "the gradient is zero or not finite")
                elif difference(plain_loop(model, [batches["right"]])[0], wanted[0])[0] > TOLERANCE / 10:
                    failures.setdefault(task, "the plain loop is not deterministic")
                else:
                    return Case(task, style, model, batches, wanted)
    return None


def describe(error: BaseException) -> str:
    return f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"
