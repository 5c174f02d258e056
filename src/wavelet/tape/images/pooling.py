"""Max pooling that saves one byte for each result, where torch saves its input and eight bytes."""

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet._utils._torch.autograd import SelfContainedFunction
from wavelet._utils._torch.interception import apply_own, is_in_checkpoint
from wavelet.devices.convolutional import calls
from wavelet.devices.convolutional.sliding_windows import NativeWindows, SquareWindow
from wavelet.devices.convolutional.strides import with_usual_strides
from wavelet.tape.auditing import audit
from wavelet.tape.forward import ForwardPass
from wavelet.tape.images.gradients import Gradients, for_node, is_ordinary_backward
from wavelet.tape.images.operands import ImageOperand, handles_images
from wavelet.tape.images.tensor import has_two_layouts, hide


@handles_images(F.max_pool2d, ordinary_too=True)
def _max_pool(forward: ForwardPass, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Tensor | None:
    images, size = args
    operand = ImageOperand.of(forward, images)
    if operand is None or not has_two_layouts(operand.values.shape):
        return None
    if operand.needs_copy and not is_in_checkpoint():  # only there must an exposed input give the same node
        return None
    if kwargs["ceil_mode"] or kwargs["return_indices"] or isinstance(kwargs["padding"], str):
        return None
    stride = size if kwargs["stride"] is None else kwargs["stride"]
    window = calls.window_of(operand.values, size, stride, kwargs["padding"], kwargs["dilation"])
    if window is None or not window.is_native or (kernels := operand.kernels(forward, calls.WORK_PER_ELEMENT)) is None:
        return None

    result = apply_own(KernelMaxPool, operand.read(is_saved=False), kernels.windows, window, operand)
    forward.savings.kernels["fast max pooling"] += 1
    if forward.is_audited:
        wanted = func(with_usual_strides(operand.values.detach()), size, **kwargs)
        audit.compare(func, result, wanted, "fast_convolutions=False")
    return hide(result, is_converted=operand.is_converted)


class KernelMaxPool(SelfContainedFunction):
    """Pools images, and saves the position of each maximum in its window."""

    @staticmethod
    def forward(ctx: Any, images: Tensor, kernel: NativeWindows, window: SquareWindow, operand: ImageOperand) -> Tensor:
        output, winners = kernel.pool(images, window)
        ctx.kernel, ctx.window, ctx.shape = kernel, window, images.shape
        ctx.is_converted, ctx.needs_copy = operand.is_converted, operand.needs_copy
        ctx.set_materialize_grads(False)
        ctx.save_for_backward(winners)
        return output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> Gradients:
        if gradient is None:
            return None, None, None, None
        (winners,) = ctx.saved_tensors
        if is_ordinary_backward(gradient):
            grad_images = ctx.kernel.pool_gradient(gradient, winners, ctx.shape, ctx.window)
        else:
            count, channels, height, width = ctx.shape
            indices = ctx.kernel.pool_indices(winners, ctx.shape, ctx.window).flatten(2)
            zeros = torch.zeros(count, channels, height * width, dtype=gradient.dtype, device="cpu")
            grad_images = zeros.scatter_add(2, indices, gradient.reshape(indices.shape)).view(ctx.shape)
        return for_node(grad_images, is_converted=ctx.is_converted, needs_copy=ctx.needs_copy), None, None, None
