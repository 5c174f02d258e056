"""Runs one architecture's batches through the engine, and compares them with the plain loop."""

from __future__ import annotations

import copy
import traceback
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

import wavelet
import wavelet.testing
from tests.support.audit_reference import reference_error

from .batches import Batch
from .cases import Case, describe, find_case
from .padding import blames_padding, padding_effects
from .plain import TOLERANCE, difference, own_loss, plain_loop, squared, squared_loss, take_result
from .products import ProductCounter
from .recipes import RECIPES
from .tasks import tasks_of

Record = dict[str, Any]
Loss = Callable[[nn.Module, Batch], Tensor]


def examine(name: str, waves: int = 1) -> Iterator[Record]:
    """Yield the parts of an architecture's record as they become known, so that a crash loses only the rest."""
    failures: dict[str, str] = {}
    case = find_case(name, tasks_of(name), failures)
    if case is None:
        yield {"failures": failures}
        return
    style = "images" if case.style == "text" and "pixel_values" in case.batches["right"] else case.style  # by a recipe
    yield {"class": type(case.model).__name__, "task": case.task, "input": style, "has_recipe": name in RECIPES}
    yield {"reference_error": reference_error(copy.deepcopy(case.model), own_loss, case.batches["right"])}
    yield {"squared": run_loss(case._replace(wanted=list(map(squared, case.wanted))), squared_loss, counts=True)}
    torch.set_num_threads(waves)  # each wave needs a thread
    yield {"own": run_loss(case, own_loss)}


def run_loss(case: Case, loss: Loss, *, counts: bool = False) -> Record:
    """Return the outcome under one loss, "right", "wrong" or "crash", and the steps."""
    try:
        steps = engine_loop(case, loss, counts=counts)
    except Exception as error:
        traceback.print_exc()
        return {"outcome": "crash", "message": describe(error)}
    record: Record = {"outcome": "right", "steps": steps}
    if max(step["error"] for step in steps) > TOLERANCE:
        record["error_in_float64"] = precise = error_in_float64(case, loss)
        if precise is None or precise > TOLERANCE:
            record["outcome"] = "wrong"
    # Later batches inherit a verdict, so the first that names the padding must bear it out.
    if blaming := next((step for step in steps if blames_padding(step["reason"])), None):
        record["padding"] = {"batch": blaming["batch"], **padding_effects(case.model, case.batches[blaming["batch"]])}
    return record


def engine_loop(case: Case, loss: Loss, *, counts: bool = False) -> list[Record]:
    """Describe each batch's step. If it ``counts``, a whole batch that skips gets its share of the plain products."""
    model, steps = copy.deepcopy(case.model), []
    num_products = 0

    def counted_loss(model: nn.Module, batch: Batch) -> Tensor:
        nonlocal num_products
        if engine.checking:
            return loss(model, batch)
        with ProductCounter(model) as counter:
            value = loss(model, batch)
        num_products = counter.multiplications  # the schedule describes the last attempt
        return value

    # The counter would miss the fast products, and take a convolution that runs as a product for a linear layer.
    options = {"fast_products": False, "fast_convolutions": False if counts else None}
    with (
        wavelet.testing.as_large_model(),
        wavelet.Wavelet(model, None, counted_loss if counts else loss, **options) as engine,
    ):
        for (kind, batch), plain in zip(case.batches.items(), case.wanted, strict=True):
            found = take_result(model, engine.backward(copy.deepcopy(batch)).loss)
            error, where = difference(found, plain)
            schedule = engine.schedule
            step = {"batch": kind, "error": error, "computed": round(schedule.computed, 3)}
            step |= {name: getattr(schedule, name) for name in ("microbatches", "trimmed", "rewritten", "reason")}
            if error > TOLERANCE:
                step["where"] = where
            if counts and schedule.microbatches == 1 and schedule.computed < 1:
                step["counted"] = round(num_products / plain_products(case.model, batch), 3)
            steps.append(step)
    return steps


def plain_products(model: nn.Module, batch: Batch) -> int:
    model = copy.deepcopy(model)  # a forward may change it
    with ProductCounter(model) as counter:
        own_loss(model, copy.deepcopy(batch))
    return counter.multiplications


def error_in_float64(case: Case, loss: Loss) -> float | None:
    """Return the largest error where rounding cannot explain it; None if the plain loop does not run in float64."""

    def double(value: Any) -> Any:
        return value.double() if isinstance(value, Tensor) and value.is_floating_point() else value

    model = copy.deepcopy(case.model).double()
    batches = {kind: {name: double(value) for name, value in batch.items()} for kind, batch in case.batches.items()}
    try:
        wanted = plain_loop(model, list(batches.values()), loss)
    except Exception:
        return None
    return max(step["error"] for step in engine_loop(case._replace(model=model, batches=batches, wanted=wanted), loss))
