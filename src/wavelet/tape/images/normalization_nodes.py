"""The autograd nodes of a normalization, and of an activation whose backward is fused with it.

In ``relu(bn(x) + shortcut)``, the ReLU's node has an edge to the sum, as torch's has. It has further edges to ``x``,
the shortcut and the BatchNorm's parameters. If ``x``, the BatchNorm's result, the sum and the ReLU's result are all
still hidden in the backward, one kernel computes the gradients for those further edges, and the sum gets none.
Otherwise only the sum gets one, and each node does its own work.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch.autograd import SelfContainedFunction
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices.convolutional.calls import are_vectors, is_float32
from wavelet.devices.convolutional.fusion import RELU, normalize_in_torch
from wavelet.devices.convolutional.native import ImageKernels
from wavelet.devices.convolutional.normalization import Normalization
from wavelet.devices.convolutional.strides import with_channels_last_strides
from wavelet.tape.images.gradients import Gradients, for_node, for_torch, is_ordinary_backward, may_be_hooked
from wavelet.tape.images.hidden import is_dropped
from wavelet.tape.images.operands import ImageOperand
from wavelet.tape.images.origins import Origin


class KernelNormalization(SelfContainedFunction):
    """Normalizes with the statistics in ``norm``. ``running`` is empty, or their running mean and variance."""

    @staticmethod
    def forward(
        ctx: Any,
        images: Tensor,
        weight: Tensor | None,
        bias: Tensor | None,
        kernels: ImageKernels,
        norm: Normalization,
        running: tuple[Tensor, ...],
        operand: ImageOperand,
    ) -> Tensor:
        ctx.kernels, ctx.settings = kernels, norm.settings
        ctx.arity_in_torch = 3, 1 if norm.settings.groups is None else 3  # GroupNorm also returns its statistics
        ctx.is_converted, ctx.needs_copy = operand.is_converted, operand.needs_copy
        ctx.set_materialize_grads(False)
        ctx.save_for_backward(images, weight, norm.statistics, *running)
        return kernels.normalization.normalize(norm)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> Gradients:
        if gradient is None:
            return (None,) * len(ctx.needs_input_grad)
        images, weight, statistics, *running = ctx.saved_tensors
        needs = ctx.needs_input_grad[:3]
        norm = Normalization(ctx.settings, images, weight, None, statistics)
        if is_ordinary_backward(gradient) and _is_unchanged(norm, gradient, running):
            grad_images, grad_weight, grad_bias, _ = ctx.kernels.normalization.gradients(
                norm, gradient, None, (*needs, False)
            )
        else:
            grad_images, grad_weight, grad_bias = _in_torch(ctx, gradient, images, weight, running)
        grad_images = for_node(grad_images, is_converted=ctx.is_converted, needs_copy=ctx.needs_copy)
        return grad_images, grad_weight, grad_bias, None, None, None, None


def _is_unchanged(norm: Normalization, gradient: Tensor, running: Sequence[Tensor]) -> bool:
    """Whether the operands are still those of the forward, despite what their counts of writes do not show.

    An assignment to ``.data`` may change a shape. A later call in training mode changes the running statistics, and
    torch's backward then reads the new ones.
    """
    if norm.images.shape != gradient.shape or not is_float32(norm.images):
        return False
    if not are_vectors(gradient.size(1), norm.weight, *running):
        return False
    return not running or all(map(torch.equal, running, norm.mean_and_variance()))


def _in_torch(
    ctx: Any, gradient: Tensor, images: Tensor, weight: Tensor | None, running: Sequence[Tensor]
) -> Gradients:
    """Differentiate torch's normalization in the plain loop's layout, which a second derivative passes on."""
    needs_images, needs_weight, needs_bias = needs = ctx.needs_input_grad[:3]
    is_usual = ctx.is_converted or not needs_images  # or GroupNorm's backward would crash
    creates_graph = torch.is_grad_enabled()
    gradient = for_torch(gradient, is_converted=is_usual)
    if not is_usual and is_plain_memory(gradient):  # BatchNorm's backward misreads an unusual stride for a size of one
        gradient = with_channels_last_strides(gradient)
    with torch.enable_grad():
        images = for_torch(images, is_converted=is_usual)
        weight = None if weight is None else weight.view_as(weight)
        output = normalize_in_torch(ctx.settings, images, weight, None, *(running or (None, None)))
    operands: list[Any] = [operand for operand, is_needed in zip((images, weight), needs, strict=False) if is_needed]
    found = torch.autograd.grad(output, operands, gradient, create_graph=creates_graph) if operands else ()
    grad_bias = gradient.sum((0, 2, 3)) if needs_bias else None
    return found[0] if needs_images else None, found[-1] if needs_weight else None, grad_bias


class Activated(NamedTuple):
    """What the kernel of an activation has computed.

    Args:
        output: The result.
        passed: A bit for each element, which says whether it lies within the bounds. A SiLU has none.
        result_slot: For a ReLU, an empty tensor that shares the result's count of writes.
    """

    output: Tensor
    passed: Tensor | None
    result_slot: Tensor | None


class FusedActivation(SelfContainedFunction):
    """The node for an activation of ``values`` that is already computed. The operands of its ``origin`` follow them."""

    @staticmethod
    def forward(
        ctx: Any,
        values: Tensor,
        images: Tensor,
        weight: Tensor | None,
        bias: Tensor | None,
        residual: Tensor | None,
        kernels: ImageKernels,
        origin: Origin,
        activated: Activated,
    ) -> Tensor:
        norm, _, ctx.activation = origin.steps
        ctx.kernels, ctx.settings, ctx.exposures = kernels, norm.settings, origin.exposures
        ctx.arity_in_torch = 1, 1
        ctx.set_materialize_grads(False)
        as_in_torch = values if activated.result_slot is None else activated.result_slot
        ctx.save_for_backward(as_in_torch, activated.passed, origin.source, weight, norm.statistics, *origin.running)
        return activated.output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> Gradients:
        if gradient is None:
            return (None,) * len(ctx.needs_input_grad)
        as_in_torch, passed, source, weight, statistics, *running = ctx.saved_tensors
        norm = Normalization(ctx.settings, source, weight, None, statistics)
        is_result_exposed = ctx.activation == RELU and as_in_torch.numel() > 0
        is_any_exposed = is_result_exposed or any(exposure.has_happened for exposure in ctx.exposures)
        is_observed = is_any_exposed or may_be_hooked(ctx)
        if is_observed or not is_ordinary_backward(gradient) or not _is_unchanged(norm, gradient, running):
            grad_values = _activation_gradient(ctx, gradient, as_in_torch, passed, norm._replace(weight=None))
            return grad_values, None, None, None, None, None, None, None
        needs = ctx.needs_input_grad[1:5]
        found = ctx.kernels.normalization.gradients(norm, gradient, passed, needs, has_silu=ctx.activation.is_silu)
        return None, *found, None, None, None


def _activation_gradient(
    ctx: Any, gradient: Tensor, as_in_torch: Tensor, passed: Tensor | None, norm: Normalization
) -> Any:
    """Return the gradient of the activation's input alone, by torch's differentiable operators."""
    kernel = ctx.kernels.normalization
    bounds, is_silu = ctx.activation
    saved = as_in_torch.view_as(as_in_torch)
    if is_silu:
        values = (
            kernel.normalize(norm) + saved if is_dropped(saved) else saved
        )  # the zeros add their place in the graph
        if not torch.is_grad_enabled():
            return torch.ops.aten.silu_backward(gradient, values)
        sigmoid = values.sigmoid()
        return gradient * sigmoid * (1 + values * (1 - sigmoid))
    if not saved.numel() or is_dropped(saved):
        only_the_mask = False, False, False, True
        *_, mask = kernel.gradients(norm, torch.ones_like(norm.images), passed, only_the_mask)
        return torch.ops.aten.threshold_backward(gradient, mask, 0)
    if ctx.activation == RELU:
        return torch.ops.aten.threshold_backward(gradient, saved, 0)
    return torch.ops.aten.hardtanh_backward(gradient, saved, *bounds)
