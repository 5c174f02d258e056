"""BatchNorm and GroupNorm, and the residual and the activation that follow them.

Each operator is computed at once. What is fused is the backward, as `normalization_nodes.py` explains.
"""

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet._utils._torch.interception import apply_own
from wavelet.devices.convolutional import calls
from wavelet.devices.convolutional.fusion import (
    ACTIVATIONS,
    ADDITIONS,
    IDENTITY,
    RELU,
    Normalized,
    activation_of,
    normalize_in_torch,
)
from wavelet.devices.convolutional.library import channels_last
from wavelet.devices.convolutional.native import ImageKernels, image_kernels
from wavelet.devices.convolutional.normalization import NormSettings
from wavelet.devices.convolutional.strides import is_channels_last, with_usual_strides
from wavelet.tape.auditing import audit
from wavelet.tape.forward import ForwardPass
from wavelet.tape.images.hidden import HiddenImages
from wavelet.tape.images.normalization_nodes import Activated, FusedActivation, KernelNormalization
from wavelet.tape.images.operands import ImageOperand, converts_for_normalization, handles_images
from wavelet.tape.images.origins import Origin, may_fuse, origin_of
from wavelet.tape.images.safe_operators import run_safely
from wavelet.tape.images.tensor import ImageTensor, has_two_layouts, hidden_state

_SWITCH = "fast_convolutions=False"


@handles_images(F.batch_norm, ordinary_too=True)
def _batch_norm(forward: ForwardPass, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Tensor | None:
    images, mean, variance = args
    is_training, momentum = kwargs["training"], kwargs["momentum"]
    has_running = all(type(running) is Tensor and not running.requires_grad for running in (mean, variance))
    has_none = mean is None and variance is None
    if type(is_training) is not bool or not isinstance(momentum, (int, float)):
        return None
    if not has_running and not (has_none and is_training):
        return None
    settings = NormSettings(None, kwargs["eps"], is_fixed=not is_training)
    running = (mean, variance) if has_running else ()
    return _normalize(forward, func, settings, images, kwargs["weight"], kwargs["bias"], running, momentum)


@handles_images(F.group_norm, ordinary_too=True)
def _group_norm(forward: ForwardPass, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Tensor | None:
    images, groups = args
    if type(groups) is not int or groups < 1:
        return None
    return _normalize(forward, func, NormSettings(groups, kwargs["eps"]), images, kwargs["weight"], kwargs["bias"])


def _normalize(
    forward: ForwardPass,
    func: Any,
    settings: NormSettings,
    images: Any,
    weight: Any,
    bias: Any,
    running: tuple[Tensor, ...] = (),
    momentum: float = 0.0,
) -> Tensor | None:
    operand = ImageOperand.of(forward, images)
    if operand is None or (operand.needs_copy and not converts_for_normalization(forward, operand.values)):
        return None
    kernels = operand.kernels(forward, calls.WORK_PER_NORMALIZED_ELEMENT / torch.get_num_threads())
    if kernels is None or not _are_valid(settings, operand.values, weight, bias, *running):
        return None

    values, state = operand.read(is_saved=True), operand.state
    is_dense = is_channels_last(values)
    dense = values if is_dense else channels_last(values.detach())
    fixed = running if settings.is_fixed else ()
    norm = kernels.normalization.measure(settings, dense, weight, bias, fixed or (None, None))
    if running and not settings.is_fixed:  # before the node is made, at which a recomputation may stop
        mean, variance = running
        norm.update_running(mean, variance, momentum)
    output = apply_own(KernelNormalization, values, weight, bias, kernels, norm, fixed, operand)
    forward.savings.kernels["fast normalization"] += 1
    if forward.is_audited:
        with torch.no_grad():
            wanted = normalize_in_torch(settings, with_usual_strides(values), weight, bias, *(fixed or (None, None)))
            audit.compare(func, output, wanted, _SWITCH)

    result = HiddenImages(output, is_converted=operand.is_converted)
    # Other code could write unseen to an ordinary input, or to a part through its whole.
    if state is not None and state.whole is None and is_dense and output.requires_grad and may_fuse():
        result.origin = Origin.of(Normalized(norm), state, fixed)
    return ImageTensor.of(result)


def _are_valid(settings: NormSettings, images: Tensor, *vectors: Any) -> bool:
    has_epsilon = isinstance(settings.epsilon, float) and settings.epsilon > 0
    has_whole_groups = images.size(1) % (settings.groups or 1) == 0
    are_images = has_two_layouts(images.shape)
    return has_epsilon and has_whole_groups and are_images and calls.are_vectors(images.size(1), *vectors)


@handles_images(*ADDITIONS)
def _residual(forward: ForwardPass, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Let torch add a residual to a normalization's result, and note the sum's origin."""
    if kwargs or len(args) != 2:
        return None
    for normalized, other in (args, args[::-1]):
        state = hidden_state(normalized)
        origin = origin_of(state)
        if state is None or origin is None or origin.steps.residual is not None or origin.steps.activation != IDENTITY:
            continue
        residual = other.state.values if type(other) is ImageTensor else other
        if not calls.is_float32(residual) or residual.shape != state.values.shape:
            return None
        total = run_safely(forward, func, args, kwargs)
        # A residual that was overwritten has lost its place in the graph.
        if (total_state := hidden_state(total)) is not None and total is not other:
            total_state.origin = origin.followed_by(origin.steps._replace(residual=residual), state)
        return total
    return None


@handles_images(*ACTIVATIONS)
def _activation(forward: ForwardPass, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Tensor | None:
    state = hidden_state(args[0]) if args else None
    origin = origin_of(state)
    if state is None or origin is None or origin.steps.activation != IDENTITY or not is_channels_last(state.values):
        return None
    activation = activation_of(func, kwargs)
    if activation is None or (activation.is_silu and origin.steps.residual is not None):
        return None
    is_in_place = func in (torch.relu_, Tensor.relu_) or bool(kwargs.get("inplace"))
    if is_in_place and (state.is_saved or state.is_recomputed):  # torch must count the write, and refuse the backward
        return None
    kernels = image_kernels()
    assert kernels is not None, "the normalization has used them"

    origin = origin.followed_by(origin.steps._replace(activation=activation), state)
    wanted = func(state.values.detach().clone(), **kwargs) if forward.is_audited else None
    activated = _activate(kernels, origin.steps, state.values, is_in_place=is_in_place)
    state.is_recomputed |= activation != RELU  # as in torch, a ReLU saves its result, and the others their input
    output = apply_own(
        FusedActivation, state.read(is_saved=False), *origin.steps.operands(), kernels, origin, activated
    )
    forward.savings.kernels["fused activations"] += 1
    if wanted is not None:
        audit.compare(func, output, wanted, _SWITCH)

    result = HiddenImages(output, is_converted=state.is_converted)
    result.result_slot = activated.result_slot
    result.origin = origin if origin.steps.residual is None else None
    if not is_in_place:
        return ImageTensor.of(result)
    state.drop_memory()  # it holds the result now
    written: ImageTensor = args[0]
    written.state = result
    return written


def _activate(kernels: ImageKernels, steps: Normalized, values: Tensor, *, is_in_place: bool) -> Activated:
    """A result in place shares the memory of ``values``, but is another tensor with its own count of writes."""
    bounds, is_silu = steps.activation
    if is_silu:
        return Activated(kernels.normalization.silu(steps.norm, values.data, in_place=is_in_place), None, None)
    output, passed = kernels.normalization.clamp(steps.norm, values.data, bounds, in_place=is_in_place)
    if steps.activation != RELU:
        return Activated(output, passed, None)
    result_slot = output.detach()
    result_slot.data = output.new_empty(0)
    return Activated(output, passed, result_slot)
