"""Counts the memory that is held besides activations. Before the first update some of it is estimated."""

from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer

from wavelet.devices import Device, bytes_of, tensors_in
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.model import Model
from wavelet.exchange import Exchange
from wavelet.optimizers import members
from wavelet.optimizers.optimizer_step import is_fused

_BUFFER_COPIES = 4
"""The buffers themselves, and their copies for a batch that is planned again, a measurement and a recomputation."""
_LBFGS_VECTORS = 4
"""The vectors of L-BFGS besides its history: the direction, the last gradient, and the history's next pair."""


class Resting(NamedTuple):
    """The bytes that are held besides activations. The first six fields match the ``*_bytes`` of `wavelet.Profile`.

    Args:
        total: All bytes that stay allocated between and during batches.
        update: The temporaries of an optimizer step, which take the place of the activations.
    """

    parameters: int
    gradients: int
    buffers: int
    optimizer: int
    library: int
    exchange: int
    total: int
    update: int

    @classmethod
    def of(cls, context: BatchContext, optimizer: Optimizer, device: Device, exchange: Exchange, waves: int) -> Resting:
        """Count the resting memory. Accumulated gradients count twice, as the earlier ones are set aside."""
        model = context.model
        parameters = sum(map(bytes_of, model.parameters))
        gradients = _gradient_bytes(model, accumulates=context.accumulates)
        buffers = sum(bytes_of(buffer) for buffer in model.buffers.values() if buffer is not None)
        state = 0
        update = 0
        for member in members(optimizer):
            for group in member.param_groups:
                state += _state_bytes(member, group)
                is_group_fused = group.get("fused") or (context.fuses_update and is_fused(member, group))
                if not is_group_fused:  # a fused step has no temporaries
                    update = max(update, _update_bytes(member, group, model.device))
        exchanged = exchange.resting_bytes()
        if exchange.num_ranks > 1:
            exchanged += gradients
        library = device.library_bytes()

        gradient_copies = 2 if context.accumulates else 1
        num_threads = waves + 1 if waves > 1 else waves  # several waves have threads of their own, beside the caller's
        total = (
            parameters
            + gradient_copies * gradients
            + _BUFFER_COPIES * buffers
            + state
            + num_threads * library
            + exchanged
        )
        return cls(parameters, gradients, buffers, state, library, exchanged, total, update)


def _gradient_bytes(model: Model, *, accumulates: bool) -> int:
    """Count one set of gradients. A parameter that was frozen during an accumulation may still have its own."""
    total = 0
    for parameter in model.parameters:
        may_have_earlier_gradient = accumulates and id(parameter) in model.ever_trained
        if parameter.requires_grad or may_have_earlier_gradient:
            total += bytes_of(parameter)
    return total


def _state_bytes(optimizer: Optimizer, group: dict[str, Any]) -> int:
    """Count the optimizer's state for a group, and estimate it for the trained parameters that have none yet."""
    if isinstance(optimizer, torch.optim.LBFGS):  # its history grows over many steps, and within each
        num_vectors: int = 2 * group["history_size"] + _LBFGS_VECTORS
        return num_vectors * sum(map(bytes_of, group["params"]))
    states = getattr(optimizer, "state", {})
    total = 0
    for parameter in group["params"]:
        state = states.get(parameter)
        if state:
            total += sum(map(bytes_of, tensors_in(state)))
        elif parameter.requires_grad:
            total += _num_moments(optimizer, group) * bytes_of(parameter)
    return total


def _update_bytes(optimizer: Optimizer, group: dict[str, Any], device: torch.device) -> int:
    """Estimate the temporaries of a step that is not fused."""
    sizes = [bytes_of(parameter) for parameter in group["params"] if parameter.requires_grad]
    updates_all_at_once = group.get("foreach")
    if updates_all_at_once is None:  # torch's default
        updates_all_at_once = device.type == "cuda"
    if updates_all_at_once:
        return sum(sizes)
    return (1 + _num_moments(optimizer, group)) * max(sizes, default=0)


def _num_moments(optimizer: Optimizer, group: dict[str, Any]) -> int:
    """Estimate how many tensors of a parameter's size the optimizer will keep."""
    if isinstance(optimizer, torch.optim.SGD):
        return 1 if group["momentum"] else 0
    if "Adafactor" in type(optimizer).__name__:  # its second moment is factored, and so is small
        return 1 if group.get("beta1") else 0
    # Any other optimizer is assumed to keep two moments, as Adam does.
    has_third_moment = group.get("amsgrad") or group.get("centered")
    return 3 if has_third_moment else 2
