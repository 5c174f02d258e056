"""The loss, the plain loop's results, and the distance between two results."""

import copy
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from .batches import Batch

TOLERANCE = 5e-4
"""For the loss and for each parameter's gradient, relative to at least a thousandth of the whole gradient's norm."""


class Result(NamedTuple):
    loss: float
    gradients: dict[str, Tensor]
    buffers: dict[str, Tensor]


def own_loss(model: nn.Module, batch: Batch) -> Tensor:
    return model(**batch).loss


def take_result(model: nn.Module, loss: Any) -> Result:
    gradients = {name: tensor.grad.to_dense() for name, tensor in model.named_parameters() if tensor.grad is not None}
    model.zero_grad()
    return Result(float(loss), gradients, {name: tensor.clone() for name, tensor in model.named_buffers()})


def plain_loop(model: nn.Module, batches: list[Batch], loss: Callable[..., Tensor] = own_loss) -> list[Result]:
    model, results = copy.deepcopy(model), []
    for batch in batches:
        value = loss(model, copy.deepcopy(batch))
        value.backward()
        results.append(take_result(model, value.detach()))
    return results


def norm(result: Result) -> float:
    return math.hypot(*(float(tensor.norm()) for tensor in result.gradients.values()))


def difference(found: Result, wanted: Result) -> tuple[float, str]:
    """Return the largest relative error, and where it is."""
    errors, floor = {"the loss": abs(found.loss - wanted.loss) / max(abs(wanted.loss), 1e-6)}, 1e-3 * norm(wanted)
    for name in {*found.gradients, *wanted.gradients}:
        ours, theirs = (result.gradients.get(name, torch.zeros(())) for result in (found, wanted))
        errors[name] = float((ours - theirs).norm()) / max(float(theirs.norm()), floor)
    for name, theirs in wanted.buffers.items():
        if not (name in found.buffers and torch.allclose(found.buffers[name], theirs, 1e-3, 1e-5, equal_nan=True)):
            errors[f"the buffer {name}"] = 1.0
    return max((math.inf if math.isnan(error) else float(f"{error:.2g}"), name) for name, error in errors.items())
