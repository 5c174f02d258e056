"""Validates the arguments that both runtimes take.

Each error message says what was given, what is allowed and what to do.
"""

import inspect
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy
import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from wavelet._utils._torch.modules import Loss
from wavelet._utils.signatures import signature_of
from wavelet._utils.text.warnings import TrainingWarning, warn
from wavelet.devices import move
from wavelet.exchange.choice import check_whole
from wavelet.optimizers import members
from wavelet.waves.update_rules import AUTO_RESYNC, UpdateSettings, rule_named

MAX_WAVES = 64


def check(
    waves: int | str,
    update: str,
    accumulate: int,
    divide: bool,
    resync: object,
    clip_grad_norm: float | None,
    autocast: torch.dtype | None,
    timeout: float,
    compile: bool,
) -> UpdateSettings:
    """Validate the numeric and boolean arguments, and return the settings of the update rule.

    The arguments are those of `wavelet.Wavelet`.

    Raises:
        ValueError: An argument is invalid; the message names the first.
    """
    if waves != "auto":
        check_whole("waves", waves)
    if isinstance(waves, int) and waves > MAX_WAVES:
        raise ValueError(f"waves={waves} is more than the limit of {MAX_WAVES}: two are usually best.")
    check_whole("accumulate", accumulate)
    rule = rule_named(update)
    check_switch("divide", divide)
    num_waves = waves if isinstance(waves, int) else 2
    if not divide and rule.whole_rounds and not rule.shares_weights and accumulate % num_waves:
        raise ValueError(
            f"divide=False gives {num_waves} waves a whole batch each, so one update needs a multiple of {num_waves} "
            f"batches: give accumulate={num_waves}, or waves=1."
        )
    if resync is not None and not (isinstance(resync, str) and resync == "auto"):
        check_whole("resync", resync)
        if update != "neighbour":
            raise ValueError(
                f"resync={resync} has no meaning under update={update!r}, where waves do not drift apart: leave it out."
            )
    if clip_grad_norm is not None and not _is_number_above_0(clip_grad_norm):
        raise ValueError(f"clip_grad_norm={clip_grad_norm!r} makes no sense: use a number above 0, or None.")
    if autocast is not None and autocast not in (torch.bfloat16, torch.float16):
        raise ValueError(f"autocast={autocast} is not a lower precision: use torch.bfloat16 or torch.float16, or None.")
    if not _is_number_above_0(timeout):
        raise ValueError(f"timeout={timeout!r} makes no sense: use a number of seconds above 0.")
    check_switch("compile", compile)
    every = AUTO_RESYNC if resync == "auto" else resync
    if update != "neighbour":
        every = None
    assert every is None or isinstance(every, int)
    return UpdateSettings(accumulate=accumulate, clip_grad_norm=clip_grad_norm, resync=every)


def _is_number_above_0(value: object) -> bool:
    return isinstance(value, (int, float, numpy.floating)) and not isinstance(value, bool) and bool(value > 0)


def several_batches(batches: Iterable[Any]) -> list[Any] | Iterator[Any]:
    """Return a list of batches that are loaded already, or else an iterator that loads them.

    Raises:
        ValueError: The argument is evidently a single batch.
    """
    if isinstance(batches, (Mapping, torch.Tensor, str)):
        raise ValueError(f"this call takes several batches, but got one {type(batches).__name__}: put it into a list.")
    if isinstance(batches, (list, tuple)):
        return list(batches)
    return (move(batch, None, copy=True) for batch in batches)  # a loader may fill the same memory again


def with_scales(
    batches: Iterable[Any], scale: float | torch.Tensor | Sequence[float | torch.Tensor]
) -> Iterator[tuple[Any, float | torch.Tensor]]:
    """Yield each batch with its factor, given one for all batches or one for each.

    Raises:
        ValueError: There are more or fewer factors than batches.
    """
    if isinstance(scale, torch.Tensor) and scale.numel() > 1:
        scale = scale.unbind()
    num_batches = 0
    for batch in batches:
        if isinstance(scale, Sequence) and num_batches == len(scale):
            count = len(batches) if isinstance(batches, list) else f"at least {num_batches + 1}"
            raise ValueError(f"there are {count} batches, but {len(scale)} factors in scale: give one each.")
        factor = scale[num_batches] if isinstance(scale, Sequence) else scale
        yield batch, factor if isinstance(factor, torch.Tensor) else float(factor)
        num_batches += 1
    if isinstance(scale, Sequence) and num_batches < len(scale):
        raise ValueError(f"there are {num_batches} batches, but {len(scale)} factors in scale: give one each.")


def check_switch(name: str, value: object) -> None:
    """Raise a ValueError unless the argument ``name`` is True or False."""
    if not isinstance(value, bool):
        raise ValueError(f"{name}={value!r} makes no sense: use True or False.")


def check_objects(
    model: object,
    optimizer: Optimizer,
    loss: object,
    scheduler: Any,
    grad_scaler: object,
    after_update: object,
) -> None:
    """Refuse objects of the wrong kind, and schedulers that the engine cannot step.

    The arguments are those of `wavelet.Wavelet`.

    Raises:
        ValueError: An object is invalid; the message names it.
    """
    if not isinstance(model, nn.Module):
        raise ValueError(f"model is a {type(model).__name__}: it must be a torch.nn.Module.")
    if not all(hasattr(optimizer, name) for name in ("step", "param_groups")):
        raise ValueError(f"optimizer is a {type(optimizer).__name__}: it must be a torch.optim.Optimizer.")
    if not callable(loss):
        raise ValueError(f"loss is a {type(loss).__name__}: it must be a function of (model, batch).")
    if isinstance(loss, Loss):
        raise ValueError(
            f"loss is a {type(loss).__name__}, which takes outputs and targets: give a function of (model, batch) that "
            "runs the model and calls it."
        )
    if after_update is not None and not callable(after_update):
        raise ValueError(f"after_update is a {type(after_update).__name__}: it must be a function of a model.")
    if grad_scaler is not None and not isinstance(grad_scaler, torch.amp.GradScaler):
        raise ValueError(f"grad_scaler is a {type(grad_scaler).__name__}: it must be a torch.amp.GradScaler.")
    if torch.is_inference_mode_enabled():
        raise ValueError("the engine was made under torch.inference_mode(), where nothing can train: make it outside.")
    if scheduler is None:
        return
    if not callable(getattr(scheduler, "step", None)):
        raise ValueError(f"scheduler is a {type(scheduler).__name__}: it must be a learning-rate scheduler, or None.")
    if isinstance(scheduler, ReduceLROnPlateau):
        raise ValueError("ReduceLROnPlateau needs a metric: call its step(metric) yourself after engine.step(batch).")
    if getattr(scheduler, "optimizer", optimizer) not in (optimizer, *members(optimizer)):
        raise ValueError("scheduler belongs to another optimizer: give it the optimizer that the engine has.")


def check_inside_model(optimizer: Optimizer, model: nn.Module) -> None:
    """Raise a ValueError if the optimizer has a parameter that the model has not."""
    known = {id(parameter) for parameter in model.parameters()}
    for number, group in enumerate(optimizer.param_groups):
        if any(id(parameter) not in known for parameter in group["params"]):
            raise ValueError(
                f"parameter group {number} holds a parameter that is not in the model: make it part of the model, "
                "or make the optimizer once the model is complete."
            )


def check_all_optimized(optimizer: Optimizer, model: nn.Module) -> None:
    """Warn of trainable parameters that no update will change. Raises a ValueError without an optimizer."""
    if not members(optimizer):
        raise ValueError("optimizer is None, so the engine cannot update: give it one, or call engine.backward().")
    held = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
    left = [name for name, weight in model.named_parameters() if weight.requires_grad and id(weight) not in held]
    if left:
        warn(
            f"{len(left)} trainable parameters, {left[0]!r} first, are in no group of the optimizer and will not "
            "change. If another optimizer in your loop has them, give both, as optimizer=[first, second]; or freeze "
            "them by requires_grad_(False), which saves their gradients.",
            TrainingWarning,
        )


def check_scheduler(scheduler: Any, num_steps: int | None) -> None:
    """Warn if the user has stepped the engine's scheduler too, which had made ``num_steps`` steps before."""
    if num_steps is not None and getattr(scheduler, "_step_count", None) == num_steps + 1:
        warn(
            "scheduler.step() was called, and the engine steps its scheduler itself, so the learning rate advances "
            "twice: delete your call, or leave out scheduler=.",
            TrainingWarning,
        )


def needs_closure(optimizer: Optimizer) -> bool:
    """Whether the optimizer's step requires a closure that evaluates the model again, as with LBFGS."""
    closure = signature_of(getattr(type(optimizer), "step", optimizer.step)).parameters.get("closure")
    return closure is not None and closure.default is inspect.Parameter.empty


def check_sharded(exchange: object, unknown: Mapping[str, object]) -> None:
    """Raise a ValueError for an option that a model sharded by ``fully_shard`` does not support.

    Args:
        unknown: The unsupported options, by name, with the values that the user gave.
    """
    if exchange is not None:
        raise ValueError("fully_shard already synchronizes the ranks of a sharded model: leave exchange out.")
    for name, value in unknown.items():
        if value:
            raise ValueError(f"{name}={value!r} is not supported for sharded models: leave it out.")


def check_tensor_parallel(
    update: str, exchange: object, grad_scaler: torch.amp.GradScaler | None, *, is_bounded: bool
) -> None:
    """Raise a ValueError for an option under which the ranks of a tensor-parallel model may call other collectives.

    With an ``exchange``, which can only be ``Alone()``, the user answers for keeping the ranks in step.
    """
    if update != "synchronous":
        raise ValueError(
            f"update={update!r} runs a backward beside the next forward, so the ranks of a tensor-parallel model "
            "would call their collectives in different orders: leave update= out."
        )
    if exchange is not None:
        return
    if grad_scaler is not None and grad_scaler.is_enabled():
        raise ValueError(
            "with grad_scaler= each rank decides alone whether to skip an update, which the ranks of a tensor-parallel "
            "model must do together: use autocast=torch.bfloat16, or pass your own scale to engine.backward()."
        )
    if is_bounded:
        raise ValueError(
            "under a budget or a plan each rank decides alone what it recomputes, so the ranks of a tensor-parallel "
            "model may call different collectives: leave it out, and use smaller batches with accumulate=."
        )
