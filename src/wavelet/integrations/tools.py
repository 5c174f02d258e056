"""What all tools need: the engine's state inside the optimizer's, and methods that are others for a while."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from wavelet.engine import Wavelet
from wavelet.replicas.runtime import ReplicaRuntime

NAME = "wavelet"
"""Of the engine's state in the optimizer's."""


@contextmanager
def travelling_with(optimizer: Optimizer, engine: Wavelet) -> Iterator[None]:
    """Inside, ``optimizer.state_dict()`` holds the state of ``engine`` too, and loading one loads the other.

    So a run that a tool resumes goes on bitwise, and one without waves can go on from the same file. Both states have
    the same tensors where they can, which ``torch.save`` writes once.
    """
    loading: list[dict[str, Any]] = []

    def add(saved: Optimizer, state: dict[str, Any]) -> dict[str, Any] | None:
        if saved is not optimizer:  # the waves' copies have the same hooks
            return None
        own = engine.runtime.live_state()
        return {**state, NAME: own} if own["num_batches"] else None

    def take(loaded: Optimizer, state: dict[str, Any]) -> None:
        if loaded is optimizer and NAME in state:
            loading.append(state[NAME])

    def load(loaded: Optimizer) -> None:
        if loaded is not optimizer or not loading:
            return
        state = loading.pop()
        if state["apart"]:
            warnings.warn(
                "the checkpoint was saved while ranks trained apart, and has the weights of rank 0 alone: save after a "
                "multiple of the exchange's period.",
                stacklevel=3,
            )
        try:
            engine.load_state_dict(state)
        except ValueError as error:
            warnings.warn(f"training goes on from the weights and the optimizer alone: {error}", stacklevel=3)

    handles = [
        optimizer.register_state_dict_post_hook(add),
        optimizer.register_load_state_dict_pre_hook(take),
        optimizer.register_load_state_dict_post_hook(load),
    ]

    try:
        yield
    finally:
        for handle in handles:
            handle.remove()


def check_options(options: Mapping[str, Any], told: Mapping[str, str]) -> dict[str, Any]:
    """The arguments for the engine, without those that the tool itself has.

    Args:
        options: the user's.
        told: where the user says the others.

    Raises:
        ValueError: naming the first of those, and where it belongs; or what the engine does not know.
    """
    known = set(inspect.signature(Wavelet).parameters) - {"model", "optimizer", "loss", *told}
    for name in options:
        if name in told:
            raise ValueError(f"{name} is not for the engine here: {told[name]}.")
        if name not in known:
            raise ValueError(f"{name} is no option of the engine: it has {', '.join(sorted(known))}.")
    return dict(options)


def is_trial(engine: Wavelet, model: nn.Module) -> bool:
    """Whether a loss with ``model`` is only there to be looked at, and not a part of the training."""
    assert isinstance(engine.runtime, ReplicaRuntime)
    return not engine.runtime.trains(model)


def last_norm(engine: Wavelet) -> float | None:
    """Of the gradient in the newest update, before clipping; all waves are idle."""
    assert isinstance(engine.runtime, ReplicaRuntime)
    return engine.runtime.last_norm()


def end(engine: Wavelet, error: BaseException | None = None) -> None:
    """Close the engine; after an error of the tool's, with all updates that the tool has counted."""
    alone = not dist.is_initialized() or dist.get_world_size() == 1
    if error is not None and alone:  # other ranks may never come to these batches
        with suppress(Exception):
            engine.drain()
    engine.__exit__(None if error is None else type(error), error, None)


@contextmanager
def replaced(owner: object, name: str, function: Callable[..., Any]) -> Iterator[None]:
    """Inside, ``owner`` has another method."""
    before = vars(owner).get(name)
    setattr(owner, name, function)
    try:
        yield
    finally:
        delattr(owner, name)
        if before is not None:
            setattr(owner, name, before)
