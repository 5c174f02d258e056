"""Finds out whether an update can be left for later, bucket by bucket, or must be finished within its call."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch import self_tests
from wavelet._utils._torch.optimizers import has_observed_step
from wavelet._utils._torch.tensors import is_only_user_of_storage, is_plain_memory
from wavelet.engine.common.forward_overlap import turned_off
from wavelet.engine.common.options import Options
from wavelet.engine.optimizers import members
from wavelet.engine.runner.model import Model
from wavelet.waves.schedules import Optimization

_NAMES = "SGD Adam AdamW Adamax NAdam RAdam Adagrad Adadelta Adafactor RMSprop Rprop ASGD Muon".split()  # noqa: SIM905
SEPARABLE = frozenset(getattr(torch.optim, name) for name in _NAMES if hasattr(torch.optim, name))
"""The exact optimizer types that update each parameter by itself, and write their state in place once it exists."""


def obstacle_to_deferring(model: Model, optimizer: Optimizer, options: Options) -> Optimization | None:
    """Return why the update with the gradients in ``.grad`` cannot wait, or None. Each rank decides for itself."""
    if broken := self_tests.obstacle(self_tests.EXACT_WAVES):
        return turned_off(broken)
    if options.after_update is not None:
        return turned_off("after_update needs all new weights at once")
    if model.wrappers:
        return turned_off("DistributedDataParallel wraps the model", "Pass the unwrapped model.")
    if model.is_compiled() or model.tree.of_kind(torch.jit.ScriptModule):
        return turned_off("a compiled or scripted module reads all of its weights at once")
    for member in members(optimizer):
        if type(member) not in SEPARABLE:
            cause = f"{type(member).__name__} is not known to update each parameter by itself"
            return turned_off(cause, "Use an optimizer such as torch.optim.AdamW or torch.optim.SGD.")
        if has_observed_step(member):
            return turned_off("a hook or a wrapper expects one optimizer step for all weights")
        for group in member.param_groups:
            for weight in group["params"]:
                if weight.grad is not None and (obstacle := _obstacle_in(weight, member, group, model)):
                    return obstacle
    return None


def _obstacle_in(
    weight: nn.Parameter, optimizer: Optimizer, group: dict[str, Any], model: Model
) -> Optimization | None:
    state = optimizer.state.get(weight, {})
    is_stateless = type(optimizer) is torch.optim.SGD and not group["momentum"]
    if not state and not is_stateless:
        return turned_off("the optimizer has created its state in this update")
    for tensor in (weight, *state.values()):
        if not (isinstance(tensor, Tensor) and is_plain_memory(tensor)):
            return turned_off(f"{_describe(tensor, weight, model)} is not an ordinary dense tensor")
        # No guard would see a read through the other user of the memory.
        if not is_only_user_of_storage(tensor) or tensor.untyped_storage().is_shared():
            return turned_off(
                f"another tensor, an array or a process shares the memory of {_describe(tensor, weight, model)}",
                "Keep a clone in place of a view or a state_dict().",
            )
    return None


def _describe(tensor: object, weight: nn.Parameter, model: Model) -> str:
    name = next((repr(name) for name, known in model.tree.named_parameters if known is weight), "a parameter")
    return name if tensor is weight else f"the optimizer's state for {name}"
