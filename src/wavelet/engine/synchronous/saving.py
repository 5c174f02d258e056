"""Saves and loads the weights, the optimizer and the loss scale of the synchronous runtime.

``scale`` is the engine's copy of the state of the user's GradScaler, or None without an enabled one.
"""

from typing import Any

import torch
from torch.optim import Optimizer

from wavelet.devices import local
from wavelet.devices.gradients import multiply_
from wavelet.engine.common.state import map_state
from wavelet.engine.runner.model import Model
from wavelet.optimizers import LossScale, changed_entries, kind, members
from wavelet.optimizers.optimizer_state import check_optimizer_state, load_optimizer_state, spread_as


def save(model: Model, optimizer: Optimizer, scale: LossScale | None) -> dict[str, Any]:
    """Return the weights, optimizer state and loss scale without copying. A sharded model gives this rank's shards."""
    if scale is not None:
        scale.adopt()  # takes over what the user has changed in the GradScaler
    optimizer_state = optimizer.state_dict()
    weights = [local(parameter).detach() for parameter in model.parameters]
    if _has_shards(model):
        optimizer_state = map_state(optimizer_state, local)
    # The format has a list of sets of weights, of which this runtime has one.
    return {
        "weights": [weights],
        "optimizer": kind(optimizer),
        "optimizers": [optimizer_state],
        "loss_scale": None if scale is None else scale.state_dict(),
    }


def check(state: dict[str, Any], model: Model, optimizer: Optimizer, scale: LossScale | None) -> None:
    """Raise a ValueError if the state belongs to another model or optimizer, before anything is changed."""
    saved_shapes = [weight.shape for weight in state["weights"][0]]
    if saved_shapes != [local(parameter).shape for parameter in model.parameters]:
        raise ValueError("the state belongs to a model with other parameters.")
    if len(state["buffers"]) != len(model.buffers):
        raise ValueError(f"the state has {len(state['buffers'])} buffers, and the model has {len(model.buffers)}.")
    check_optimizer_state(optimizer, state["optimizers"][0], state.get("optimizer"))
    was_scaled = state["loss_scale"] is not None
    if was_scaled != (scale is not None):
        raise ValueError(f"the state was saved {'with' if was_scaled else 'without'} a loss_scale.")


@torch.no_grad()
def load(state: dict[str, Any], model: Model, optimizer: Optimizer, scale: LossScale | None) -> None:
    """Restore what `save` returned, or what an earlier release saved."""
    for parameter, saved in zip(model.parameters, state["weights"][0], strict=True):
        local(parameter).copy_(saved)
    load_optimizer_state(optimizer, state["optimizers"][0])
    if _has_shards(model):
        for member in members(optimizer):
            spread_state = {parameter: spread_as(parameter, entries) for parameter, entries in member.state.items()}
            member.state.update(spread_state)
    if scale is not None:
        scale.load_state_dict(state["loss_scale"])
        scale.publish()  # writes the loaded scale into the user's GradScaler
    if "wanted" in state:
        _upgrade_earlier_release(state, optimizer, scale)


def _upgrade_earlier_release(state: dict[str, Any], optimizer: Optimizer, scale: LossScale | None) -> None:
    """Finish loading a state of a release that trained with a copy of the optimizer.

    The copy had the hyperparameters of the last update (``"applied"``), so the user's later changes (``"wanted"``) are
    made now. That release also saved the accumulated gradient (``"total"``) without the loss scale, which this runtime
    expects it to have.
    """
    for group, applied, wanted in zip(optimizer.param_groups, state["applied"][0], state["wanted"], strict=True):
        group.update(changed_entries(applied, wanted))
    if scale is not None:
        multiply_(state["kept"]["total"], scale.value(0))


def _has_shards(model: Model) -> bool:
    """Whether the optimizer's state may hold DTensors, of which each rank saves its own shard."""
    return model.is_sharded or model.is_tensor_parallel
