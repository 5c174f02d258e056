"""Parses what a loss function returned: the loss, its weight and the other outputs."""

import math
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from wavelet._utils._torch.autograd import ActivationDropped, saved
from wavelet.devices import map_inside


def num_targets(loss: Tensor, *, scaled: bool = True, waits: bool = False) -> float | None:
    """Return the number of targets that a mean cross-entropy averages over, each counted with its class weight.

    Returns None for any other loss.

    Args:
        scaled: Whether to accept a multiple of a cross-entropy, whose factor may already weigh it.
        waits: Whether to wait for a GPU. If False, the result there is None, unless class weights leave no other way to
            know the number.
    """
    node: Any = loss.grad_fn
    for _ in range(0 if node is None else _MAX_DEPTH_OF_CROSS_ENTROPY):
        name, before = type(node).__name__, [below for below, _ in node.next_functions if below is not None]
        if name in ("NllLossBackward0", "NllLoss2DBackward0"):
            return _total_weight(node, waits=waits) if saved(node, "reduction") == _MEAN else None
        smoothed = len(before) == 2 and all(type(below).__name__ == "MulBackward1" for below in before)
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


_MAX_DEPTH_OF_CROSS_ENTROPY = 6
"""How many nodes are searched for the cross-entropy. A cast, a factor and label smoothing may come after it."""
_MEAN = 1
"""Autograd's number for ``reduction="mean"``."""


def split_result(result: object) -> tuple[Tensor, float | None, Mapping[str, Any]]:
    """Return the loss, its weight or None, and the other outputs, which are detached.

    Raises:
        ValueError: There is no scalar loss that requires a gradient, or the weight is not a finite number >= 0.
    """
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
    """Detach all tensors in a value, even inside objects such as caches. Their graph would hold the batch's memory."""
    return map_inside(value, lambda item: item.detach() if isinstance(item, Tensor) else item, enters=lambda item: True)
