"""Trains a family with the engine, and compares its gradient, its bits and its memory with what they should be."""

import math
import random
import time
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn

import wavelet
import wavelet.jobs
from tests.families.families import Family
from tests.support.held_memory import most_held_in_place
from wavelet.model.loss import split_result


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

    return all(map(torch.equal, weights(0), weights(0.003), strict=True))
