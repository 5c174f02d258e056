"""Checks and loads the saved state of one optimizer, or of several."""

from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from wavelet.devices.shards import local, spread
from wavelet.optimizers.several import kind, members


def check_optimizer_state(optimizer: Optimizer, saved: dict[str, Any], saved_kind: str | None) -> None:
    """Reject a state that another optimizer has saved. ``saved_kind`` names its class, or is None in old states.

    Raises:
        ValueError: The number of optimizers, their classes or their parameter groups differ.
    """
    if len(saved.get("members", [saved])) != len(members(optimizer)):
        raise ValueError(
            f"the state was saved with {saved_kind}, this engine has {kind(optimizer)}: give it as many "
            "optimizers, or give its model the weights alone."
        )
    own = optimizer.param_groups
    groups = saved.get("param_groups", own)  # some optimizers save no groups
    settings, own_settings = ([set(group) for group in side] for side in (groups, own))
    own_kind = kind(optimizer)
    if saved_kind not in (None, own_kind) and settings != own_settings:  # Adam's state also fits AdamW
        raise ValueError(
            f"the state was saved with {saved_kind}, this engine has {own_kind}: give it the same optimizer, or "
            "give its model the weights alone."
        )
    theirs, ours = ([len(group["params"]) for group in side] for side in (groups, own))
    if theirs != ours:
        raise ValueError(
            f"the state was saved with parameter groups of {theirs} parameters, this optimizer's have {ours}."
        )


def load_optimizer_state(whole: Optimizer, saved: dict[str, Any]) -> None:
    """Load a state and keep its dtypes. Torch would cast the fp32 state of a bf16 parameter to bf16."""
    parts = members(whole)
    for optimizer, own in zip(parts, saved["members"] if len(parts) != 1 else [saved], strict=True):
        optimizer.load_state_dict(own)
        parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        for index, entries in own.get("state", {}).items():
            if isinstance(index, int) and isinstance(entries, dict) and index < len(parameters):
                state = optimizer.state[parameters[index]]
                for name, value in entries.items():
                    loaded = state.get(name)
                    if isinstance(value, Tensor) and isinstance(loaded, Tensor) and loaded.dtype != value.dtype:
                        state[name] = value.to(loaded.device)


def spread_as(parameter: Any, entries: Any) -> Any:
    """Return an optimizer's state for a parameter, sharded like the parameter if that is sharded.

    ``entries`` is that state, usually a dict such as Adam's moments by name. Anything but a dict is returned as is.
    """
    if local(parameter) is parameter or not isinstance(entries, dict):
        return entries
    return {name: spread(value, parameter) if isinstance(value, Tensor) else value for name, value in entries.items()}
