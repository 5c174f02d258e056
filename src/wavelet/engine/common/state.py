"""Saves, checks and loads what every rule's ``state_dict`` has: settings, ranks, scheduler and random state."""

from typing import Any

import numpy
import torch
from torch import Tensor

from wavelet._utils.formats.engine_state import VERSION
from wavelet.devices.device import Device, RandomState
from wavelet.engine.common.runtime import Runtime


def common_state(runtime: Runtime, device: Device) -> dict[str, Any]:
    """Return the entries that every runtime saves.

    ``"alike"`` says whether the strategy makes the same update on all ranks. ``"apart"`` says whether local updates
    may have made the ranks' weights differ since the last flush.
    """
    exchange, scheduler = runtime.exchange, runtime.scheduler
    return {
        "version": VERSION,
        "waves": runtime.waves,
        "update": runtime.update,
        "accumulate": runtime.accumulate,
        "strategy": _strategy(runtime),
        "ranks": exchange.num_ranks,
        "alike": exchange.alike,
        "apart": exchange.apart,
        "exchange": exchange.state_dict(),
        "random": RandomState(device).state_dict(),
        "scheduler": None if scheduler is None else scheduler.state_dict(),
    }


def on_device(state: dict[str, Any], device: Device) -> dict[str, Any]:
    """Clone a state for loading, and move to ``device`` the tensors that the engine adopts instead of copying."""
    own: dict[str, Any] = map_state(state, lambda tensor: tensor.clone())
    return own | {
        name: map_state(own[name], lambda tensor: tensor.to(device.device)) for name in ("kept", "buffers", "exchange")
    }


def load_common(runtime: Runtime, device: Device, state: dict[str, Any]) -> None:
    """Restore what `common_state` returned."""
    # The exchange state of another number of ranks, or of another strategy, means nothing here.
    if state["exchange"] is not None and state["strategy"] == _strategy(runtime):
        runtime.exchange.load_state_dict(state["exchange"])
    runtime.exchange.apart = state["apart"]
    if runtime.scheduler is not None:
        runtime.scheduler.load_state_dict(state["scheduler"])
    random_state = RandomState(device)
    random_state.load_state_dict(state["random"])
    random_state.restore()


def cloned(state: dict[str, Any]) -> dict[str, Any]:
    """Clone a state's tensors. A frozen weight that the waves share stays one tensor."""
    clones: dict[Any, Tensor] = {}

    def clone(tensor: Tensor) -> Tensor:
        if tensor.layout != torch.strided or not tensor.numel():
            return tensor.detach().clone()
        place = tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype
        if place not in clones:
            clones[place] = tensor.detach().clone()
        return clones[place]

    return map_state(state, clone)  # type: ignore[no-any-return]


def waves_of(state: dict[str, Any]) -> int:
    """Return the number of waves in a saved state, or 2 if it is not a valid state."""
    waves = state.get("waves") if isinstance(state, dict) else None
    return waves if isinstance(waves, int) and waves > 0 else 2


def check_state(runtime: Runtime, state: dict[str, Any]) -> None:
    """Raise a ValueError that says what differs, if the runtime cannot continue from ``state``."""
    if not isinstance(state, dict) or state.get("version") != VERSION:
        raise ValueError(f"this is not a state of version {VERSION} from engine.state_dict().")
    for name in ("waves", "update", "accumulate"):
        if state[name] != getattr(runtime, name):
            raise ValueError(
                f"the state was saved with {name}={state[name]!r}, this engine has {name}={getattr(runtime, name)!r}: "
                "they must be the same."
            )
    _check_ranks(runtime, state)
    if (state["scheduler"] is None) != (runtime.scheduler is None):
        raise ValueError(f"the state was saved {'without' if state['scheduler'] is None else 'with'} a scheduler.")


def _check_ranks(runtime: Runtime, state: dict[str, Any]) -> None:
    exchange, strategy = runtime.exchange, _strategy(runtime)
    if not state["alike"] and exchange.alike and exchange.num_ranks > 1:
        raise ValueError(
            f"the state was saved with exchange={state['strategy']}, under which each rank has an optimizer state of "
            f"its own, and this engine has {strategy}: give its model the weights, and let it begin anew."
        )
    if state["apart"] and state["strategy"] != strategy:
        raise ValueError(
            f"the state was saved between synchronizations, with exchange={state['strategy']}, and this engine has "
            f"{strategy}: resume with the same one, or save after flush() and load that."
        )
    if state["apart"] and state["ranks"] != exchange.num_ranks:
        raise ValueError(
            f"the state was saved between synchronizations of {state['ranks']} ranks, and there are "
            f"{exchange.num_ranks}: resume with as many, or save after flush() and load that."
        )
    if state["exchange"] and state["strategy"] == strategy:
        exchange.check_state(state["exchange"])


def _strategy(runtime: Runtime) -> str:
    """Describe the strategy by which the ranks synchronize."""
    choice = runtime.options.exchange
    return "Alone()" if choice is None else str(choice)


def map_state(value: Any, change: Any) -> Any:
    """Apply ``change`` to each tensor of a state, and convert NumPy scalars to plain numbers."""
    if isinstance(value, Tensor):
        return change(value)
    if isinstance(value, numpy.generic):
        return value.item()
    if isinstance(value, dict):
        return {key: map_state(item, change) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)(map_state(item, change) for item in value)
    return value
