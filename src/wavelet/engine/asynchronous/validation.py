"""Rejects the optimizers and the options that the asynchronous runtime does not support."""

from types import MethodType
from typing import Any

from torch import nn
from torch.optim import Optimizer

from wavelet._utils._torch import self_tests
from wavelet.devices import local
from wavelet.devices.device import RandomState
from wavelet.engine.common.options import Options
from wavelet.engine.common.validation import check_all_optimized, check_inside_model, needs_closure
from wavelet.exchange.transport.fsdp import is_sharded
from wavelet.model.compiling import is_compiled
from wavelet.optimizers import members


def check_optimizer_copies(optimizer: Optimizer, model: nn.Module) -> None:
    """Reject an optimizer that cannot be copied for the waves.

    Raises:
        ValueError: The optimizer needs a closure, or updates parameters outside ``model``.
    """
    if not isinstance(optimizer, Optimizer):
        raise ValueError(f"optimizer is a {type(optimizer).__name__}: it must be a torch.optim.Optimizer.")
    for member in members(optimizer):
        _check_step(member)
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
    if options.tuning.asks_for_microbatches and (setting := needs_plain_forwards(options, model)):
        raise ValueError(
            f"update={options.update!r} does not support microbatches= with {setting}: leave microbatches= out, "
            "or use update='synchronous'."
        )


def check_sparse_gradients(options: Options, model: nn.Module) -> None:
    """Raise a ValueError if ranks would exchange sparse gradients under a budget, which cannot bound their sum."""
    if options.exchange is None or options.memory_limit is None:
        return
    for name, module in model.named_modules():
        if getattr(module, "sparse", False) is True:
            raise ValueError(
                f"{name!r} has sparse gradients, which update={options.update!r} does not exchange under a budget or a "
                "plan: make it with sparse=False, or use update='synchronous'."
            )


def needs_plain_forwards(options: Options, model: nn.Module) -> str:
    """Name a setting under which a wave's part of a batch must have one ordinary forward and backward, if any."""
    settings = {
        "a budget or a plan": options.memory_limit is not None,
        "a sharded model": is_sharded(model),
        "DDP": any(isinstance(module, nn.parallel.DistributedDataParallel) for module in model.modules()),
        "a compiled model": options.compile or is_compiled(model),
    }
    return next((setting for setting, is_used in settings.items() if is_used), "")


def check_torch_allows_waves(rule: str) -> None:
    """Raise a ValueError if a backward with the user's code could run beside the next forward."""
    if reason := self_tests.obstacle(self_tests.ASYNCHRONOUS_WAVES):
        raise ValueError(f"update={rule!r} cannot run several waves, because {reason}: use update='synchronous'.")


def check_sharded_model(model: nn.Module, waves: object) -> None:
    """Raise a ValueError if the waves cannot train this model, which ``fully_shard`` has sharded."""
    if any(local(parameter) is parameter for parameter in model.parameters()):
        raise ValueError(
            "a part of the model is sharded and another is not: call fully_shard on the whole model too, without "
            "ignored_params."
        )
    dtensor: Any = next(model.parameters())
    if dtensor.device_mesh.ndim > 1:
        raise ValueError("the model is sharded over a mesh of several dimensions: waves take fully_shard over one.")
    if dtensor.device.type != "cpu" and waves != 1:
        raise ValueError(
            "two waves of a sharded model would start collectives in an order that differs between GPUs, which may "
            "deadlock: use waves=1."
        )


def check_draws(before: RandomState) -> None:
    """Refuse a backward or an update that drew random numbers since ``before`` was taken.

    Raises:
        ValueError: The random state has changed.
    """
    if not before.is_current():
        raise ValueError(
            "the backward or the update draws random numbers, which a wave's thread would do at an unpredictable "
            "moment: draw them in the forward, or use waves=1."
        )
