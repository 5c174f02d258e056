"""The strides of the gradients that other code gets, and the backwards that the kernels leave to torch."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.interception import has_forward_derivatives, is_in_transform
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices.convolutional.calls import is_float32
from wavelet.devices.convolutional.strides import has_usual_order, with_usual_strides

Gradients = tuple[Tensor | None, ...]


def in_usual_order(gradient: Tensor | None) -> Any:
    """Return a gradient as it is if its dimensions have the usual order in memory, and otherwise a contiguous copy."""
    if gradient is None or not is_plain_memory(gradient) or has_usual_order(gradient):
        return gradient
    return with_usual_strides(gradient)


def is_ordinary_backward(gradient: Tensor) -> bool:
    """Whether a kernel may take a gradient. It has no derivative, cannot be batched, and knows nothing of autocast."""
    if torch.is_grad_enabled() or torch.is_autocast_enabled("cpu") or is_in_transform() or has_forward_derivatives():
        return False
    return is_float32(gradient)


def for_torch(operand: Tensor, *, is_converted: bool) -> Tensor:
    """Return an operand for a backward in torch's operators, in the plain loop's layout.

    The result is a new tensor, so the operand's hooks do not see a gradient that is taken with respect to it.
    """
    if not is_converted:
        return operand.view_as(operand)
    usual = with_usual_strides(operand) if is_plain_memory(operand) else operand
    usual = usual.view_as(usual)
    if usual.requires_grad:
        usual.register_hook(in_usual_order)  # for the second derivative
    return usual


def prepare_for_hooks(node: Any, *, is_converted: bool) -> None:
    """Let the hooks on a node, such as those of ``Module.register_backward_hook``, see what they would in torch."""
    if node.metadata.get("wavelet"):
        return
    node.metadata["wavelet"] = True
    if is_converted:
        node.register_hook(lambda passed_on, _: tuple(map(in_usual_order, passed_on)))
    if hasattr(node, "num_edges_in_torch"):
        node.register_hook = partial(_register_hook, weakref.ref(node))


def _register_hook(reference: weakref.ref[Any], hook: Callable[[Gradients, Gradients], Gradients | None]) -> Any:
    """Give a hook as many gradients as torch's node has edges. Ours has none for a missing bias, and more if fused."""
    node: Any = reference()
    count = node.num_edges_in_torch

    def adapted(passed_on: Gradients, received: Gradients) -> Gradients | None:
        changed = hook((*passed_on, *[None] * count)[:count], received)
        return None if changed is None else (*changed, *passed_on[count:])[: len(passed_on)]

    return type(node).register_hook(node, adapted)
