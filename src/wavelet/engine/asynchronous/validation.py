"""Rejects the optimizers, models and options that the asynchronous runtime does not support."""

from __future__ import annotations

from types import MethodType
from typing import Any

from torch import nn
from torch.optim import Optimizer

from wavelet._utils._torch import self_tests
from wavelet.devices import local
from wavelet.devices.device import RandomState
from wavelet.engine.common.options import Options
from wavelet.engine.common.validation import check_all_optimized, check_inside_model, needs_closure
from wavelet.engine.optimizers import members
from wavelet.exchange.transport.fsdp import is_sharded
from wavelet.waves.compiling import is_compiled


def check_optimizer_copies(optimizer: Optimizer, model: nn.Module) -> None:
    """Reject an optimizer that cannot be copied for the replicas.

    Raises:
        ValueError: for an optimizer that needs a closure, or that updates parameters outside ``model``.
    """
    if not isinstance(optimizer, Optimizer):
        raise ValueError(f"optimizer is a {type(optimizer).__name__}: it must be a torch.optim.Optimizer.")
    for each in members(optimizer):
        _check_step(each)
    check_inside_model(optimizer, model)
    check_all_optimized(optimizer, model)


def _check_step(optimizer: Optimizer) -> None:
    if needs_closure(optimizer):
        raise ValueError(
            f"{type(optimizer).__name__} needs a closure that evaluates the model again, which waves cannot give it: "
            "use an optimizer whose step() needs only gradients."
        )
    step = vars(optimizer).get("step")
    if step is not None and not isinstance(step, MethodType) and not hasattr(step, "_wrapped_by_lr_sched"):
        raise ValueError(
            "optimizer.step was replaced by a function, which steps this optimizer and not the waves' copies of it: "
            "use optimizer.register_step_post_hook."
        )


def check_asynchronous_microbatches(options: Options, model: nn.Module) -> None:
    """Raise a ValueError for a way of splitting batches that only the default rule supports."""
    if options.tuning.split is not None:
        raise ValueError(f"split= needs update='synchronous', but the rule is {options.update!r}.")
    if not options.tuning.asks_for_microbatches:
        return
    unsupported = {
        "a budget or a plan": options.request is not None,
        "a sharded model": is_sharded(model),
        "DDP": any(isinstance(each, nn.parallel.DistributedDataParallel) for each in model.modules()),
        "a compiled model": options.compile or is_compiled(model),
    }
    for feature, is_used in unsupported.items():
        if is_used:
            raise ValueError(
                f"update={options.update!r} does not support microbatches= with {feature}: leave microbatches= out, "
                "or use update='synchronous'."
            )


def check_torch_allows_waves(rule: str) -> None:
    """Raise a ValueError if a wave's recomputation could swap the random state under the caller's forward."""
    if reason := self_tests.obstacle(self_tests.ASYNCHRONOUS_WAVES):
        raise ValueError(f"update={rule!r} cannot run several waves, because {reason}: use update='synchronous'.")


def check_sharded_replicas(model: nn.Module, waves: object) -> None:
    """Raise a ValueError if the waves cannot train replicas of this model, which ``fully_shard`` has sharded."""
    if any(local(each) is each for each in model.parameters()):
        raise ValueError(
            "a part of the model is sharded and another is not: call fully_shard on the whole model too, without "
            "ignored_params."
        )
    spread: Any = next(model.parameters())
    if spread.device_mesh.ndim > 1:
        raise ValueError("the model is sharded over a mesh of several dimensions: waves take fully_shard over one.")
    if spread.device.type != "cpu" and waves != 1:
        raise ValueError(
            "two waves of a sharded model would start collectives in an order that differs between GPUs, which may "
            "wait for each other for good: use waves=1."
        )


def check_draws(before: RandomState) -> None:
    """Refuse a backward or an update that drew random numbers since ``before`` was taken.

    Raises:
        ValueError: the random state has changed.
    """
    if not before.is_current():
        raise ValueError(
            "the backward or the update draws random numbers, which in a wave's thread fall at a moment that nobody "
            "chose: draw them in the forward, or use waves=1."
        )
