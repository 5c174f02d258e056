"""Runs one architecture's batches with Wavelet, and compares them with the plain loop."""

import copy
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

import wavelet
from wavelet.testing import as_large_model

from .cases import Case, describe, find_case
from .plain import TOLERANCE, difference, own_loss, plain_loop, take_result
from .tasks import tasks_of
from .workers import Record

MAX_SHARE = 0.95


def examine(name: str) -> Iterator[Record]:
    """Yield the outcome that holds if the process ends early, and then the true one."""
    yield {"outcome": "not built"}
    failures: dict[str, str] = {}
    case = find_case(name, tasks_of(name), failures)
    if case is None:
        yield {"detail": next(iter(failures.values()))}
        return
    yield {"outcome": "crashes"}
    try:
        with as_large_model():
            yield outcome_of(case)
    except Exception as error:
        yield {"detail": describe(error)}


def outcome_of(case: Case) -> Record:
    model, errors, shares = wavelet.optimize(copy.deepcopy(case.model)), [], []
    for batch, wanted in zip(case.batches.values(), case.wanted, strict=True):
        before = wavelet.savings(model)
        loss = own_loss(model, copy.deepcopy(batch))
        loss.backward()
        errors.append(difference(take_result(model, loss.detach()), wanted))
        savings = wavelet.savings(model)
        plain = savings.plain_multiplications - before.plain_multiplications
        shares.append((savings.multiplications - before.multiplications) / plain if plain else 1.0)
    error, place = max(errors)
    if error > TOLERANCE:
        return {"outcome": "flips ReLUs" if is_only_rounding(case) else "WRONG", "detail": f"{error} in {place}"}
    (error, place), splits = error_of_microbatches(case)
    if error > TOLERANCE:
        return {"outcome": "WRONG", "detail": f"{error} in {place}, with microbatches"}
    detail = f"{case.task}, {max(shares):.0%}, {'splits' if splits else 'stays whole'}"
    if savings.repeated_multiplications:
        causes = [f"{cause.operator} at {Path(cause.file).name}:{cause.line}" for cause in savings.replays]
        return {"outcome": "replays", "detail": ", ".join([detail, *causes])}
    return {"outcome": "skips" if max(shares) < MAX_SHARE else "computes all", "detail": detail}


def error_of_microbatches(case: Case) -> tuple[tuple[float, str], bool]:
    """Return the largest difference with its place, and whether the check has allowed any batch to be split."""
    model, errors, splits = copy.deepcopy(case.model), [], False
    with wavelet.Wavelet(model, None, own_loss, microbatches="auto") as engine:
        for batch, wanted in zip(case.batches.values(), case.wanted, strict=True):
            errors.append(difference(take_result(model, engine.backward(copy.deepcopy(batch)).loss), wanted))
            splits |= engine.schedule.microbatches > 1
    return max(errors), splits


def is_only_rounding(case: Case) -> bool:
    """Whether the gradient is right in float64, and each kernel, which float64 does not get, passes an audit."""

    def double(value: Any) -> Any:
        return value.double() if isinstance(value, torch.Tensor) and value.is_floating_point() else value

    precise = copy.deepcopy(case.model).double()
    batches = [{name: double(value) for name, value in batch.items()} for batch in case.batches.values()]
    wanted = plain_loop(precise, batches)
    found = plain_loop(wavelet.optimize(precise), batches)
    plain_loop(wavelet.optimize(copy.deepcopy(case.model), audit=1), list(case.batches.values()))
    return max(map(difference, found, wanted, strict=True))[0] <= TOLERANCE
