"""The autograd node of a convolution on channels-last images."""

import math
from typing import Any, NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch.autograd import SelfContainedFunction
from wavelet._utils._torch.nodes import is_gradient_wanted
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices.convolutional.algorithms import ConvolutionGradients, DirectSum, Needs
from wavelet.devices.convolutional.fusion import Normalized
from wavelet.devices.convolutional.library import channels_last
from wavelet.devices.convolutional.native import ImageKernels
from wavelet.devices.convolutional.normalization import Normalization, Unnormalized
from wavelet.devices.convolutional.strides import with_channels_last_strides, with_usual_strides
from wavelet.devices.convolutional.widened import Widened
from wavelet.tape.images.gradients import Gradients, for_node, for_torch, is_ordinary_backward
from wavelet.tape.images.hidden import is_dropped
from wavelet.tape.images.origins import Origin

_MIN_WEIGHTS_PER_INPUT = 3
"""From this ratio of sizes on, torch takes longer to put the weight into channels-last than that layout saves."""


class ConvolutionSettings(NamedTuple):
    """The options of ``torch.convolution``, in its order."""

    stride: tuple[int, int]
    padding: tuple[int, int]
    dilation: tuple[int, int]
    is_transposed: bool
    output_padding: tuple[int, int]
    groups: int

    def num_filters(self, weight: Tensor) -> int:
        """Return the number of the result's channels."""
        return weight.size(1) * self.groups if self.is_transposed else weight.size(0)

    def gradients(self, gradient: Tensor, images: Tensor, weight: Tensor, needs: Needs) -> ConvolutionGradients:
        """Return torch's gradients of the images and of the weight, with None for one that is not needed."""
        grad_images, grad_weight, _ = torch.ops.aten.convolution_backward(
            gradient, images, weight, None, *self, [*needs, False]
        )
        needs_images, needs_weight = needs
        return grad_images if needs_images else None, grad_weight if needs_weight else None


class ConvolutionPlan(NamedTuple):
    """How one call is computed.

    Args:
        settings: Its options.
        kernels: The compiled libraries, if they may be used.
        algorithm: A faster algorithm than torch's, or None.
        is_converted: Whether the plain loop has the usual strides.
        needs_copy: Whether the node gets the images with those strides, and must give them to their gradient.
    """

    settings: ConvolutionSettings
    kernels: ImageKernels | None
    algorithm: DirectSum | Widened | None
    is_converted: bool
    needs_copy: bool


class KernelConvolution(SelfContainedFunction):
    """Saves its operands as torch does. Given the ``origin`` of the images, their memory may be dropped."""

    @staticmethod
    def forward(
        ctx: Any, images: Tensor, weight: Tensor, bias: Tensor | None, plan: ConvolutionPlan, origin: Origin | None
    ) -> Tensor:
        ctx.plan, ctx.shapes, ctx.arity_in_torch = plan, (images.shape, weight.shape), (3, 1)
        ctx.dtype = images.dtype
        ctx.set_materialize_grads(False)
        if origin is None:
            ctx.save_for_backward(images, weight)
        else:
            ctx.norm_settings, ctx.activation = origin.steps.norm.settings, origin.steps.activation
            ctx.save_for_backward(images, weight, origin.source, origin.steps.norm.statistics)
        if _is_mostly_weight(plan, images, weight):
            result = torch.convolution(with_usual_strides(images), weight, bias, *plan.settings)
            return with_channels_last_strides(result)
        images = with_channels_last_strides(images)
        if plan.algorithm is None:
            return torch.convolution(images, weight, bias, *plan.settings)
        return plan.algorithm.convolve(images, weight, bias)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> Gradients:
        if gradient is None:  # zeros would let weight decay reach a layer that gets no gradient from torch
            return None, None, None, None, None
        plan: ConvolutionPlan = ctx.plan
        images, weight, *recipe = ctx.saved_tensors
        images, origin = images.view_as(images), None
        if recipe and is_dropped(images):
            source, statistics = recipe
            origin = Normalized(Normalization(ctx.norm_settings, source, None, None, statistics), None, ctx.activation)
        needs = is_gradient_wanted(ctx, 0), is_gradient_wanted(ctx, 1)
        needs_bias = ctx.needs_input_grad[2] and is_gradient_wanted(ctx, 2)

        # An assignment to ``.data`` may have changed an operand such that a kernel would read out of bounds.
        are_readable = all(is_plain_memory(operand) and operand.dtype == ctx.dtype for operand in (images, weight))
        are_unchanged = are_readable and (images.shape, weight.shape) == ctx.shapes
        if not any(needs):
            grad_images = grad_weight = None
        elif are_unchanged and is_ordinary_backward(gradient, ctx.dtype):
            gradient = channels_last(gradient)
            grad_images, grad_weight = _in_channels_last(plan, gradient, images, weight, needs, origin)
        else:
            grad_images, grad_weight = _in_torch(plan, gradient, images, weight, needs, origin)
        grad_images = for_node(grad_images, is_converted=plan.is_converted, needs_copy=plan.needs_copy)
        if grad_weight is not None and is_plain_memory(grad_weight):
            grad_weight = (with_usual_strides if plan.is_converted else channels_last)(grad_weight)
        return grad_images, grad_weight, gradient.sum((0, 2, 3)) if needs_bias else None, None, None


def _is_mostly_weight(plan: ConvolutionPlan, images: Tensor, weight: Tensor) -> bool:
    """Whether torch should convolve in the plain loop's layout, as for the deep layers of a small batch."""
    if plan.algorithm is not None or not plan.is_converted:
        return False
    settings, size = plan.settings, images.numel()
    if settings.is_transposed:  # torch computes the gradient of a convolution whose input is this one's result
        size = size // images.size(1) * settings.num_filters(weight) * math.prod(settings.stride)
    return weight.numel() >= _MIN_WEIGHTS_PER_INPUT * size


def _in_channels_last(
    plan: ConvolutionPlan, gradient: Tensor, images: Tensor, weight: Tensor, needs: Needs, origin: Normalized | None
) -> ConvolutionGradients:
    _, needs_weight = needs
    if origin is not None and not needs_weight:
        images = origin.norm.images  # only their shape matters
    elif origin is not None:
        assert plan.kernels is not None
        norm, _, (bounds, is_silu) = origin
        if isinstance(plan.algorithm, DirectSum) and norm.settings.groups is None and not is_silu:
            unnormalized = Unnormalized(norm.statistics, *bounds)
            if found := plan.algorithm.gradients_behind(gradient, norm.images, unnormalized, weight, needs):
                return found
        images = origin.compute(plan.kernels)
    if _is_mostly_weight(plan, images, weight):
        gradient, images = with_usual_strides(gradient), with_usual_strides(images)
        grad_images, grad_weight = plan.settings.gradients(gradient, images, weight, needs)
        return None if grad_images is None else with_channels_last_strides(grad_images), grad_weight
    return (plan.algorithm or plan.settings).gradients(gradient, with_channels_last_strides(images), weight, needs)


def _in_torch(
    plan: ConvolutionPlan, gradient: Tensor, images: Tensor, weight: Tensor, needs: Needs, origin: Normalized | None
) -> ConvolutionGradients:
    if origin is not None:
        assert plan.kernels is not None
        images = origin.compute(plan.kernels) + images  # the zeros add no value, but their place in the graph
    gradient, images, weight = (
        for_torch(operand, is_converted=plan.is_converted) for operand in (gradient, images, weight)
    )
    return plan.settings.gradients(gradient, images, weight, needs)
