"""Checks that an optimizer can have a rule or a strategy, and connects it to those of the other ranks."""

import weakref
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from wavelet._utils._torch.collectives import has_other_ranks
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet._utils._torch.wrappers import only_ddp_can
from wavelet._utils.signatures import signature_of
from wavelet._version import __version__
from wavelet.engine.common.meeting import shared_state
from wavelet.exchange import Choice, check_exchange, connect
from wavelet.exchange.factory import choice_with_overlap
from wavelet.integrations.ddp import with_timeout
from wavelet.integrations.updates.counts import UpdateCounts
from wavelet.integrations.updates.exchanging import ExchangedSteps, ScriptTraining
from wavelet.integrations.updates.in_step import SynchronousSteps
from wavelet.integrations.updates.stale import NUM_WAVES, StaleSteps, warn_of_fresh_start

_MIN_TIMEOUT = 300.0
"""The engine's default, in seconds. It must exceed the exchange's, whose error names the rank that is missing."""


def refusal(cause: str) -> ValueError:
    """Return the error for a script that cannot have a rule or a strategy."""
    return ValueError(f"Wavelet cannot change the update, because {cause}: leave --update and --exchange out.")


def require_replaceable(wrapper: Any) -> None:
    """Refuse a DDP wrapper that does more than average the gradients of all ranks."""
    if obstacle := only_ddp_can(wrapper):
        raise refusal(f"the script uses {obstacle}")


def weights_of(optimizer: Optimizer, model: nn.Module) -> list[nn.Parameter]:
    """Return an optimizer's weights, in the model's order. Any that the model lacks come last."""
    own = {id(weight): weight for group in optimizer.param_groups for weight in group["params"]}
    return [own.pop(id(weight)) for weight in model.parameters() if id(weight) in own] + list(own.values())


def start(
    model: nn.Module,
    optimizer: Optimizer,
    weights: list[nn.Parameter],
    update: str,
    exchange: Choice | str | None,
    scaler: torch.amp.GradScaler | None,
    counts: UpdateCounts,
    *,
    is_first: bool,
) -> ExchangedSteps:
    """Connect to the other ranks, which must do the same. ``is_first`` is false if the optimizer has stepped before.

    Raises:
        ValueError: The script cannot have this update, or the ranks differ.
    """
    is_stale = update != "synchronous"
    if cause := _obstacle(model, optimizer, weights, exchange, is_stale=is_stale):
        raise refusal(cause)
    options = with_timeout({"exchange": exchange})
    timeout = max(options.get("timeout", _MIN_TIMEOUT), 2 * getattr(options["exchange"], "timeout", 0))
    waves = NUM_WAVES if is_stale else 1
    choice = check_exchange(
        options["exchange"], timeout, model, optimizer, update=update, waves=waves, clip=None, grad_scaler=scaler
    )
    facts, tensors = shared_state(weights, optimizer)
    facts = {"the version of wavelet": __version__, "update": update, **facts}
    # The script's graph may outlive its step, as a discriminator's does.
    connected = connect(choice, weights[0].device, facts, [tensor.data for tensor in (*weights, *tensors)])
    if is_first and _has_stepped(optimizer):
        warn_of_fresh_start(counts.method)
    training = ScriptTraining(model, weakref.ref(optimizer), weights, connected, timeout, counts)
    return StaleSteps(training, update) if is_stale else SynchronousSteps(training)


def _obstacle(
    model: nn.Module, optimizer: Optimizer, weights: list[nn.Parameter], exchange: object, *, is_stale: bool
) -> str:
    trained = [weight for weight in weights if weight.requires_grad]
    if type(optimizer).__module__.startswith("torch.distributed"):
        return f"{type(optimizer).__name__} communicates by itself"
    closure = signature_of(type(optimizer).step).parameters.get("closure")
    if closure is not None and closure.default is closure.empty:
        return f"{type(optimizer).__name__} computes several gradients in one step"
    if has_other_ranks() and not set(map(id, trained)) <= set(map(id, model.parameters())):
        return "the optimizer also has weights that DistributedDataParallel does not wrap"
    if choice_with_overlap(exchange) is not None:
        return "overlap_forward=True is what --waves does"
    if is_stale and not all(weight.is_cpu for weight in trained):
        return "the asynchronous rules take a script's model only on a CPU"
    if is_stale and not all(map(is_plain_memory, trained)):
        return "a trained weight is not an ordinary dense tensor"
    return ""


def _has_stepped(optimizer: Optimizer) -> bool:
    """Adagrad has a state before its first step."""
    return any(isinstance(state, dict) and state and state.get("step", 1) for state in optimizer.state.values())
