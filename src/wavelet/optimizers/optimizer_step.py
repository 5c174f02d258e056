"""Gradient clipping and the optimizer step, which uses torch's fused kernel unless the user has chosen a kernel."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet.optimizers import members
from wavelet.optimizers.optional_closure import step_with_optional_closure
from wavelet.tape.entry.scopes import leave_alone, on_this_thread

FUSED = (torch.optim.Adam, torch.optim.AdamW)
"""The exact optimizer types whose steps are fused.

Subclasses may compute something else, and SGD's fused kernel fails if only some parameters have momentum yet.
"""
MOMENTS = "exp_avg", "exp_avg_sq", "max_exp_avg_sq"
CLIP_EPSILON = 1e-6
"""What ``clip_grad_norm_`` adds to the norm before it divides by it."""


def clip(optimizer: Optimizer, max_norm: float | None) -> Tensor | None:
    """Clip the gradients of the optimizer's parameters as ``clip_grad_norm_`` does, and return their norm."""
    if max_norm is None:
        return None
    # Tensor parallelism has DTensors beside plain tensors, and torch takes only one kind at a time.
    by_mesh: dict[Any, list[Any]] = {}
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if parameter.grad is not None:
                by_mesh.setdefault(getattr(parameter, "device_mesh", None), []).append(parameter)
    parameter_lists = list(by_mesh.values()) or [[]]  # without any gradients the norm is zero

    norms: list[Any] = []
    for parameters in parameter_lists:
        norms.append(nn.utils.get_total_norm([parameter.grad for parameter in parameters]))
    has_one_mesh = len(norms) == 1
    norm: Any = norms[0] if has_one_mesh else nn.utils.get_total_norm(list(map(_gathered, norms)))
    is_dtensor = hasattr(norm, "full_tensor")

    needs_scaling = max_norm != math.inf
    # Multiplying by one is a pass over all gradients. Only on a CPU can the norm be read without waiting.
    if needs_scaling and has_one_mesh and not is_dtensor and norm.is_cpu:
        is_within_limit = max_norm / (norm + CLIP_EPSILON) >= 1  # false for NaN, which torch spreads to all gradients
        needs_scaling = not is_within_limit
    if needs_scaling:
        for parameters in parameter_lists:
            nn.utils.clip_grads_with_norm_(parameters, max_norm, norm)
    total_norm: Tensor = norm.full_tensor() if is_dtensor else norm
    return total_norm


def _gathered(norm: Any) -> Any:
    """Return a norm as a plain tensor. For a DTensor this is a collective."""
    return norm.full_tensor() if hasattr(norm, "full_tensor") else norm


def step(optimizer: Optimizer, *, fused: bool, closure: Callable[[], Any] | None = None) -> None:
    """Step each optimizer. ``closure`` recomputes the gradient, and is passed to an optimizer that asks for it."""
    for member in members(optimizer):
        with fusing(member) if fused else unfused(member):
            step_with_optional_closure(member, closure)


def unfused(optimizer: Optimizer) -> AbstractContextManager[None]:
    """Keep the launcher from fusing a step. An optimizer of another type may call the loss, which must stay fast."""
    has_known_steps = all(type(member) in FUSED for member in members(optimizer))
    return on_this_thread(leave_alone) if has_known_steps else nullcontext()


@contextmanager
def fusing(optimizer: Optimizer) -> Iterator[None]:
    """Set ``fused`` in the eligible parameter groups only during a step, so that saved states suit the plain loop."""
    groups = [group for member in members(optimizer) for group in member.param_groups if is_fused(member, group)]
    for group in groups:
        group["fused"] = True
    try:
        yield
    finally:
        for group in groups:
            group["fused"] = None


@contextmanager
def counters_on_host(optimizer: Optimizer) -> Iterator[None]:
    """Move Adam's step counters to the CPU: in state dicts made inside this context, and in the optimizer at exit.

    The fused kernel needs the counters on the GPU. A plain loop that continued with them there would wait twice for
    each counter in every step.
    """

    def move_saved_counters(_: Optimizer, saved: dict[str, Any]) -> None:
        _move_counters(saved["state"], saved["param_groups"])

    def move_live_counters(member: Optimizer) -> None:
        _move_counters(member.state, member.param_groups)

    with ExitStack() as stack:
        for member in members(optimizer):
            if type(member) in FUSED:
                stack.enter_context(member.register_state_dict_post_hook(move_saved_counters))
                stack.callback(move_live_counters, member)
        yield


def _move_counters(states: dict[Any, Any], groups: list[dict[str, Any]]) -> None:
    """Move the step counters to the host, except in groups whose own options need them on the device."""
    for group in groups:
        if group["fused"] or group["capturable"]:
            continue
        for key in group["params"]:
            if "step" in states.get(key, ()):
                # A new dict, since a state dict shares the old one with the optimizer.
                states[key] = {**states[key], "step": states[key]["step"].cpu()}


def is_fused(optimizer: Optimizer, group: dict[str, Any]) -> bool:
    """Whether `step` can use the fused kernel for a group. It also moves step counters to the GPU for that kernel."""
    if type(optimizer) not in FUSED or not may_fuse(group):
        return False
    states = (optimizer.state.get(parameter, {}) for parameter in group["params"])
    if not are_distinct(group["params"], [state["step"] for state in states if "step" in state]):
        return False
    for parameter in group["params"]:
        if parameter.grad is None:
            continue
        state = optimizer.state.get(parameter) or {}
        moments = [state[name] for name in MOMENTS if name in state]
        if not suits_fused_kernel(parameter, parameter.grad, *moments):
            return False
        if state and parameter.is_cuda:  # loading a state leaves the counter on the host
            state["step"] = state["step"].to(parameter.device)
    return True


def may_fuse(options: Mapping[str, Any]) -> bool:
    """Whether the options of one of Adam's groups leave the kernel open, and suit the fused one."""
    user_chose_kernel = options.get("fused") is not None or options.get("foreach") is not None
    if user_chose_kernel or options.get("differentiable") or options.get("capturable"):
        return False
    return has_plain_settings(options)


def has_plain_settings(options: Mapping[str, Any]) -> bool:
    """Whether a group has only Python's numbers and booleans. The loop also takes others, such as ``amsgrad=0``."""
    numbers = (*(options.get(name, 0) for name in ("lr", "eps", "weight_decay")), *options.get("betas", ()))
    flags = (options.get(name, False) for name in ("amsgrad", "maximize"))
    return all(isinstance(number, (int, float)) for number in numbers) and all(type(flag) is bool for flag in flags)


def are_distinct(*lists: Sequence[Tensor]) -> bool:
    """Whether no list has a tensor twice. The fused kernel advances all step counters before it updates any weight."""
    return all(len(set(map(id, tensors))) == len(tensors) for tensors in lists)


def suits_fused_kernel(parameter: Tensor, *companions: Tensor) -> bool:
    """Whether the fused kernel can update a parameter with this gradient and these moments."""
    is_plain = type(parameter) is nn.Parameter and parameter.is_floating_point()
    if not is_plain or parameter.device.type not in ("cpu", "cuda"):
        return False
    if parameter.dtype is torch.float16:  # the loop's second moment underflows, whereas the kernel's does not
        return False
    # The kernel walks through all tensors in the order in which they lie in memory.
    form = parameter.shape, parameter.stride(), parameter.dtype
    return all(not tensor.is_sparse and (tensor.shape, tensor.stride(), tensor.dtype) == form for tensor in companions)
