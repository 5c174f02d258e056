"""Helpers for all integrations: checking options, naming obstacles, and starting and ending an engine."""

import inspect
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch.collectives import has_other_ranks
from wavelet.engine import Wavelet
from wavelet.engine.asynchronous.runtime import AsynchronousRuntime
from wavelet.integrations.launcher.wrapping import warn_of_budget


def check_options(options: Mapping[str, Any], told: Mapping[str, str], own: Collection[str] = ()) -> dict[str, Any]:
    """Validate the names of the engine's options, and return a copy of the options.

    Args:
        told: The options that must be set in the framework instead, each with advice on how to set it there.
        own: The names of further options, which are for the integration and not for the engine.

    Raises:
        ValueError: An option belongs in the framework's own settings, or is unknown.
    """
    told = {"fused": "the tool steps the optimizer, so create that with fused=True", **told}
    known = {*inspect.signature(Wavelet).parameters, *own} - {"model", "optimizer", "loss", *told}
    for name in options:
        if name in told:
            raise ValueError(f"{name} cannot be passed to Wavelet under this framework: {told[name]}.")
        if name not in known:
            raise ValueError(f"{name} is no option of the engine: it has {', '.join(sorted(known))}.")
    return dict(options)


def rule_of(options: Mapping[str, Any]) -> str:
    """Return the update rule that the options ask for."""
    return str(options.get("update") or getattr(options.get("plan"), "update", "synchronous"))


def refuse_asynchronous(options: Mapping[str, Any], optimizer: Optimizer | None, used: Mapping[str, Any]) -> None:
    """Raise a ValueError that names the first feature in use which an asynchronous rule cannot honour.

    ``used`` maps the description of each unsupported feature of the framework to whether the feature is in use.
    """
    used = {**used, "microbatches= inside a trainer": options.get("microbatches") not in (None, "auto", 1)}
    for feature, is_used in {**used, "a schedule-free optimizer": hasattr(optimizer, "train")}.items():
        if is_used:
            raise ValueError(f"update={rule_of(options)!r} does not support {feature}: use update='synchronous'.")


def options_needing_engine(options: Mapping[str, Any]) -> list[str]:
    """Return the names of the given options that the framework could not honour without an engine."""
    needed = [
        name
        for name in ("budget", "plan", "exchange", "after_update", "clip_grad_norm", "scheduler")
        if options.get(name)
    ]
    if rule_of(options) != "synchronous":
        needed.append("update")
    return needed


def stand_aside(options: Mapping[str, Any], obstacle: str) -> None:
    """Warn that the framework trains without an engine, or raise a ValueError if an option needs the engine."""
    if needed := options_needing_engine(options):
        raise ValueError(f"{needed[0]}= cannot be combined with {obstacle}: leave one of them out.")
    warnings.warn(f"Wavelet cannot run the backward with {obstacle}, so training runs without it.", stacklevel=3)


def report_obstacle(obstacle: str, options: Mapping[str, Any], *, is_unedited: bool) -> None:
    """Say that a trainer runs without an engine. That is never an error in a script that the launcher has patched."""
    if is_unedited:
        warn_of_budget(obstacle)
    else:
        stand_aside(options, obstacle)


def failure_to_start(error: Exception) -> str:
    """Return the obstacle for an error that an engine has raised at its start."""
    first_line = str(error).partition("\n")[0].rstrip(".")
    return f"this setup, for which its engine raised {type(error).__name__} ({first_line})"


def obstacle_of(accelerator: Any) -> str:
    """Name what makes Accelerate run a backward of its own; empty if it uses torch's."""
    kind: str = accelerator.distributed_type.value
    if kind != "NO" and not kind.startswith("MULTI_"):
        return kind
    if getattr(getattr(accelerator, "parallelism_config", None), "non_data_parallel_size", 1) > 1:
        return "tensor or context parallelism"
    return "LOMO" if accelerator.has_lomo_optimizer else "fp8" if accelerator.mixed_precision == "fp8" else ""


def scale_of(backward: Callable[[Tensor], object], device: torch.device) -> Tensor:
    """Return the factor that a framework's ``backward`` applies to a loss, for accumulation and loss scaling."""
    probe = torch.ones((), device=device, requires_grad=True)
    backward(probe)
    assert probe.grad is not None
    return probe.grad


def num_labels(inputs: Mapping[str, Any], *, shifts: bool) -> int | None:
    """Count the labels of any dtype as the Trainer does; with ``shifts``, after the first column."""
    labels = inputs.get("shift_labels", inputs.get("labels"))
    if not isinstance(labels, Tensor) or not labels.dim():
        return None
    if shifts and "shift_labels" not in inputs and labels.dim() > 1:
        labels = labels[..., 1:]
    return int(labels.ne(-100).sum())


@contextmanager
def with_trainable_parameter(model: nn.Module) -> Iterator[None]:
    """Let an engine start on a wholly frozen model, which a callback may unfreeze before the first batch.

    An engine follows ``requires_grad`` from batch to batch, but it must exist before a checkpoint is loaded.
    """
    parameters = list(model.parameters())
    candidates = [parameter for parameter in parameters if parameter.is_floating_point()]
    with ExitStack() as stack:
        if candidates and not any(parameter.requires_grad for parameter in parameters):
            candidates[-1].requires_grad = True
            stack.callback(setattr, candidates[-1], "requires_grad", False)
        yield


def is_trying(engine: Wavelet) -> bool:
    """Whether an asynchronous engine calls the loss only to examine or to time it, and does not train."""
    assert isinstance(engine.runtime, AsynchronousRuntime)
    return not engine.runtime.is_training


def end(engine: Wavelet, error: BaseException | None = None) -> None:
    """Close the engine. After an error on a single rank, first finish the updates that the framework has counted."""
    if error is not None and not has_other_ranks():  # other ranks may never come to these batches
        with suppress(Exception):
            engine.drain()
    engine.__exit__(None if error is None else type(error), error, None)
