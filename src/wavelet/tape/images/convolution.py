"""Convolutions on channels-last images, by the fastest algorithm or else by torch's kernel for that layout."""

from functools import partial
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.interception import apply_own, is_in_checkpoint
from wavelet.devices.convolutional import calls
from wavelet.devices.convolutional.algorithms import DirectSum, Pointwise, algorithm_for
from wavelet.devices.convolutional.native import ImageKernels
from wavelet.devices.convolutional.safe import is_safe_call
from wavelet.devices.convolutional.strides import has_usual_order, is_channels_last, with_usual_strides
from wavelet.devices.convolutional.subclasses import InsideSubclass, may_gain_inside_subclass
from wavelet.devices.convolutional.widened import Widened, gains_if_widened
from wavelet.devices.products import selection, split
from wavelet.devices.products.calls import rounded_copy
from wavelet.tape.auditing import audit
from wavelet.tape.forward import ForwardPass, handles
from wavelet.tape.images.convolution_node import ConvolutionPlan, ConvolutionSettings, KernelConvolution
from wavelet.tape.images.operands import ImageOperand, converts_for_convolution, handles_images, note_conversion
from wavelet.tape.images.origins import Origin, origin_of
from wavelet.tape.images.tensor import ImageTensor, hide

_DEFAULTS: dict[Any, dict[str, Any]] = {
    torch.conv2d: {"bias": None, "stride": 1, "padding": 0, "dilation": 1, "groups": 1},
    torch.conv_transpose2d: {"bias": None, "stride": 1, "padding": 0, "output_padding": 0, "groups": 1, "dilation": 1},
}
"""The parameters that follow the images and the weight, in their order."""


@handles_images(*_DEFAULTS, ordinary_too=True)
def _convolution(forward: ForwardPass, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Tensor | None:
    operand = ImageOperand.of(forward, args[0]) if len(args) > 1 else None
    if operand is None or not _suits_layout(weight := args[1], operand):
        return None
    images, is_transposed = operand.values, func is torch.conv_transpose2d
    if operand.needs_copy and not converts_for_convolution(images, weight, is_transposed=is_transposed):
        return None
    options = {**_DEFAULTS[func], **dict(zip(_DEFAULTS[func], args[2:], strict=False)), **kwargs}
    bias = options.pop("bias")
    settings = _settings_of(weight, is_transposed=is_transposed, **options)
    if settings is None or not _fit(images, weight, bias, settings) or not is_safe_call(func, args, kwargs):
        return None
    dtype = _dtype_of_call(images, weight, bias)
    if dtype is None or (dtype == torch.bfloat16 and not _is_safe_in_bfloat16(images, weight, settings)):
        return None
    if operand.needs_copy:
        note_conversion(forward)

    kernels = operand.kernels(forward, calls.WORK_PER_ELEMENT, widens=True)
    algorithm = None if kernels is None else _algorithm(forward, kernels, images, weight, settings, dtype)
    if algorithm is None and operand.state is None and not operand.is_converted and not is_in_checkpoint():
        return None  # torch would do the same with less host time
    origin = None if kernels is None or dtype != torch.float32 else _recomputed_origin(operand, weight, settings)
    if origin is not None and operand.state is not None:
        operand.state.is_recomputed = True
    plan = ConvolutionPlan(settings, kernels, algorithm, operand.is_converted, operand.needs_copy)
    images = operand.read(is_saved=origin is None)
    if dtype != torch.float32:
        images, weight, bias = _rounded(images, weight, bias, dtype)
    result = apply_own(KernelConvolution, images, weight, bias, plan, origin)

    counts = forward.savings.kernels
    if operand.is_converted:
        counts["channels-last"] += 1
    if algorithm is not None:
        counts["fast convolutions"] += 1
    if origin is not None:
        counts["recomputed activations"] += 1
    if forward.is_audited:
        _audit(func, result, plan, images, weight, bias, origin)
    return hide(result, is_converted=operand.is_converted)


@handles(torch.conv2d)
def _convolution_of_subclass(forward: ForwardPass, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Let a tensor subclass of the user's get the call, and take the convolution that it passes on to torch."""
    if not forward.switches.fast_convolutions or not may_gain_inside_subclass(args):
        return None
    with InsideSubclass(partial(_exposed_convolution, forward)):
        return func(*args, **kwargs)


def _exposed_convolution(forward: ForwardPass, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    result = _convolution(forward, func, args, kwargs)
    if result is None:
        return func(*args, **kwargs)
    return result.plain(func) if type(result) is ImageTensor else result


def _suits_layout(weight: Any, operand: ImageOperand) -> bool:
    """A channels-last weight makes the plain loop's result channels-last, whatever the layout of the images."""
    if not calls.has_image_dtype(weight) or weight.dim() != 4 or not weight.numel():
        return False
    return has_usual_order(weight) or (not operand.is_converted and is_channels_last(weight))


def _settings_of(
    weight: Tensor,
    *,
    is_transposed: bool,
    stride: Any,
    padding: Any,
    dilation: Any,
    groups: Any,
    output_padding: Any = 0,
) -> ConvolutionSettings | None:
    """Return None for options that are invalid or unusual, or that pad one side more than the other."""
    strides, dilations = _pair(stride, lowest=1), _pair(dilation, lowest=1)
    if strides is None or dilations is None or type(groups) is not int or groups < 1:
        return None
    if isinstance(padding, str):
        spans = [step * (size - 1) for step, size in zip(dilations, weight.shape[2:], strict=True)]
        is_even = strides == (1, 1) and not any(span % 2 for span in spans)
        padding = {"valid": 0, "same": [span // 2 for span in spans] if is_even else None}.get(padding)
    paddings, output_paddings = _pair(padding, lowest=0), _pair(output_padding, lowest=0)
    if paddings is None or output_paddings is None:
        return None
    return ConvolutionSettings(strides, paddings, dilations, is_transposed, output_paddings, groups)


def _pair(setting: Any, *, lowest: int) -> tuple[int, int] | None:
    sides = setting if isinstance(setting, (tuple, list)) else (setting,)
    if len(sides) not in (1, 2):
        return None
    height, width = sides[0], sides[-1]
    return (height, width) if type(height) is type(width) is int and min(height, width) >= lowest else None


def _fit(images: Tensor, weight: Tensor, bias: Any, settings: ConvolutionSettings) -> bool:
    channels = len(weight) if settings.is_transposed else weight.size(1) * settings.groups
    has_whole_groups = len(weight) % settings.groups == 0
    has_valid_bias = bias is None or (calls.has_image_dtype(bias) and bias.shape == (settings.num_filters(weight),))
    return channels == images.size(1) and has_whole_groups and has_valid_bias


def _dtype_of_call(images: Tensor, weight: Tensor, bias: Tensor | None) -> torch.dtype | None:
    """Return the dtype in which torch would convolve, or None if it would refuse a mix."""
    if torch.is_autocast_enabled("cpu"):
        return torch.get_autocast_dtype("cpu")
    return images.dtype if images.dtype == weight.dtype and (bias is None or bias.dtype == weight.dtype) else None


def _is_safe_in_bfloat16(images: Tensor, weight: Tensor, settings: ConvolutionSettings) -> bool:
    """Whether a call is of the usual kind, for which torch is known to be right in channels-last.

    Its weight gradient reads uninitialized memory with a dilation, or if the images are no wider than the stride.
    """
    is_usual = not settings.is_transposed and settings.dilation == (1, 1) and settings.stride in ((1, 1), (2, 2))
    return is_usual and weight.size(2) == weight.size(3) and images.size(3) > settings.stride[1]


def _rounded(
    images: Tensor, weight: Tensor, bias: Tensor | None, dtype: torch.dtype
) -> tuple[Tensor, Tensor, Tensor | None]:
    """Cast the operands as autocast would."""
    weight = weight if weight.dtype == dtype else rounded_copy(weight, dtype)
    return images.to(dtype), weight, None if bias is None else bias.to(dtype)


def _algorithm(
    forward: ForwardPass,
    kernels: ImageKernels,
    images: Tensor,
    weight: Tensor,
    settings: ConvolutionSettings,
    dtype: torch.dtype,
) -> DirectSum | Widened | None:
    """Return an algorithm that is faster than torch's, if there is one."""
    window = calls.window_of(images, weight.shape[2:], settings.stride, settings.padding, settings.dilation)
    if window is None or settings.is_transposed:
        return None
    kind = algorithm_for(images, weight, window, settings.groups)
    if dtype != torch.float32:
        return Widened(kind(kernels, window, settings.groups)) if gains_if_widened(kind, weight, window) else None
    if not issubclass(kind, Pointwise):
        return None if kind is DirectSum else kind(kernels, window, settings.groups)
    may_use_tiles = forward.switches.fast_products and selection.uses_tiles() and calls.are_large_filters(weight)
    tiles = split.split_product() if may_use_tiles else None
    if tiles is not None:
        forward.savings.kernels["fast products"] += 1
    return kind(kernels, window, settings.groups, tiles=tiles)


def _recomputed_origin(operand: ImageOperand, weight: Tensor, settings: ConvolutionSettings) -> Origin | None:
    """Return the origin of the images, if computing them again in the backward costs little and saves memory."""
    origin = origin_of(operand.state)
    if origin is None or origin.steps.residual is not None:
        return None
    if origin.steps.activation.is_silu and not calls.may_recompute_silu(operand.values, weight, settings.stride[0]):
        return None
    return origin


@torch.no_grad()
def _audit(
    func: Any, result: Tensor, plan: ConvolutionPlan, images: Tensor, weight: Tensor, bias: Any, origin: Origin | None
) -> None:
    plain = with_usual_strides(images) if plan.is_converted else images
    switch = ImageTensor.switch if plan.algorithm is None else "fast_convolutions=False"
    audit.compare(func, result, torch.convolution(plain, weight, bias, *plan.settings), switch)
    if origin is not None and plan.kernels is not None:
        audit.compare("a recomputed activation", origin.steps.compute(plan.kernels), images, "fast_convolutions=False")
