"""The strides of the gradients that other code gets, and the backwards that the kernels leave to torch."""

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.interception import has_forward_derivatives, is_in_transform
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices.convolutional.library import channels_last
from wavelet.devices.convolutional.strides import has_usual_order, with_usual_strides

Gradients = tuple[Tensor | None, ...]
_MAY_BE_HOOKED = "wavelet: may be hooked"
"""The key in the metadata of a node that `prepare_for_hooks` has got."""


def in_usual_order(gradient: Tensor | None) -> Any:
    """Return a gradient as it is if its dimensions have the usual order in memory, and otherwise a contiguous copy."""
    if gradient is None or not is_plain_memory(gradient) or has_usual_order(gradient):
        return gradient
    return with_usual_strides(gradient)


def is_ordinary_backward(gradient: Tensor, dtype: torch.dtype = torch.float32) -> bool:
    """Whether a kernel may take a gradient. It has no derivative, cannot be batched, and knows nothing of autocast."""
    if torch.is_grad_enabled() or torch.is_autocast_enabled("cpu") or is_in_transform() or has_forward_derivatives():
        return False
    return is_plain_memory(gradient) and gradient.dtype == dtype


def for_torch(operand: Tensor, *, is_converted: bool) -> Tensor:
    """Return an operand for a backward in torch's operators, in the plain loop's layout.

    The result is a new tensor, so the operand's hooks do not see a gradient that is taken with respect to it.
    """
    if is_converted and is_plain_memory(operand):
        operand = with_usual_strides(operand)
    return operand.view_as(operand)


def for_node(gradient: Tensor | None, *, is_converted: bool, needs_copy: bool) -> Tensor | None:
    """Return the gradient of some images as a kernel's node passes it on.

    Args:
        gradient: The result of the kernel or of torch's operators.
        is_converted: Whether the plain loop has the images with the usual strides.
        needs_copy: Whether the node has got them with those strides too, and not hidden.
    """
    if gradient is None or not is_plain_memory(gradient):
        return gradient
    if not is_converted:
        return channels_last(gradient)
    if needs_copy:
        return with_usual_strides(gradient)
    if gradient.requires_grad:  # in a second derivative, our layout must not reach the operands of torch's backward
        gradient.register_hook(in_usual_order)
    return gradient


def prepare_for_hooks(node: Any, *, is_converted: bool) -> None:
    """Let the hooks on a node, such as those of ``Module.register_backward_hook``, see what they would in torch."""
    if may_be_hooked(node):
        return
    node.metadata[_MAY_BE_HOOKED] = True
    if is_converted:
        node.register_hook(lambda passed_on, _: tuple(map(in_usual_order, passed_on)))
    if hasattr(node, "arity_in_torch"):
        node.register_hook = partial(_register_hook, weakref.ref(node))


def may_be_hooked(node: Any) -> bool:
    """Whether other code has got a node, and so may see what it passes on."""
    return _MAY_BE_HOOKED in node.metadata


def _register_hook(reference: weakref.ref[Any], hook: Callable[[Gradients, Gradients], Gradients | None]) -> Any:
    """Give a hook as many gradients as torch's node has operands and results, which is the ``arity_in_torch`` of ours.

    Ours has no edge for a missing bias, and further ones if it is fused.
    """
    node: Any = reference()
    count, num_results = node.arity_in_torch

    def adapted(passed_on: Gradients, received: Gradients) -> Gradients | None:
        changed = hook((*passed_on, *[None] * count)[:count], (*received, *[None] * num_results)[:num_results])
        return None if changed is None else (*changed, *passed_on[count:])[: len(passed_on)]

    return type(node).register_hook(node, adapted)
