"""Reading what a loss function returned: the loss, its weight and the other outputs."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch.autograd import ActivationDropped, saved
from wavelet.devices import map_inside


class WithoutLoss(NamedTuple):
    """What an evaluation returns in the place of a loss: only the ``outputs`` that an audit compares."""

    outputs: Mapping[str, Any]


def num_targets(loss: Tensor, *, scaled: bool = True, waits: bool = False) -> float | None:
    """How many targets a cross-entropy is the mean of, each times its class weight.

    None for any other loss. Unless ``scaled`` is allowed, also None for a multiple of a cross-entropy, whose factor may
    already weigh it. A GPU is asked only if the caller ``waits``, or if class weights leave no other way to know.
    """
    node: Any = loss.grad_fn
    for _ in range(0 if node is None else _NEAR):
        name, before = type(node).__name__, [each for each, _ in node.next_functions if each is not None]
        if name in ("NllLossBackward0", "NllLoss2DBackward0"):
            return _total_weight(node, waits=waits) if saved(node, "reduction") == _MEAN else None
        smoothed = len(before) == 2 and all(type(each).__name__ == "MulBackward1" for each in before)
        scaled |= smoothed
        if not smoothed and (len(before) != 1 or not (scaled or name == "ToCopyBackward0")):
            return None
        node = before[0]
    return None


def _total_weight(node: Any, *, waits: bool) -> float | None:
    try:
        total = saved(node, "total_weight")
        is_read = total.is_cpu or waits or saved(node, "weight") is not None
    except ActivationDropped:  # the cross-entropy is checkpointed, and a check has dropped the block's inputs
        return None
    return float(total) if is_read else None


_NEAR = 6
"""Steps from the loss: another type, a factor, label smoothing."""
_MEAN = 1
"""Among the reductions of ``nll_loss``, as autograd has them."""


def split_result(result: object) -> tuple[Tensor, float | None, Mapping[str, Any]]:
    """The loss, its weight if there is one, and the other entries, detached.

    Raises:
        ValueError: there is no scalar loss that requires a gradient, or the weight is no number of at least 0.
    """
    if type(result) is WithoutLoss:
        return torch.zeros((), device="cpu"), None, result.outputs
    outputs: dict[str, Any] = {}
    weight = None
    if isinstance(result, Mapping):
        if "loss" not in result:
            raise ValueError(f"the loss function gave a mapping without 'loss' (it has {', '.join(map(str, result))}).")
        outputs = {key: detached(value) for key, value in result.items() if key != "loss"}
        if (given := outputs.pop("weight", None)) is not None:
            weight = float(given) if not isinstance(given, Tensor) or given.numel() == 1 else math.nan
            if not 0 <= weight < math.inf:
                raise ValueError(
                    f"the loss function gave weight={given!r}: give how many tokens, say, the loss is a mean of."
                )
        result = result["loss"]
    if not isinstance(result, Tensor):
        raise ValueError(
            f"the loss function gave a {type(result).__name__}: it must give a scalar tensor, or a mapping."
        )
    if result.numel() != 1:
        raise ValueError(f"the loss has shape {tuple(result.shape)}: it must be a scalar, for example its mean().")
    if not result.requires_grad:
        raise ValueError(
            "the loss does not require a gradient: is it detached, computed under no_grad, or is everything frozen?"
        )
    return result, weight, outputs


def detached(value: Any) -> Any:
    """The same without its graph, which would hold the batch's memory; also inside objects such as caches."""
    return map_inside(value, lambda item: item.detach() if isinstance(item, Tensor) else item, enters=lambda item: True)
