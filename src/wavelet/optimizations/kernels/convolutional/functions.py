"""The autograd functions of the image kernels. In an audit, each compares its forward and backward with torch's.

No function saves the result of a normalization or of its activation. A convolution that reads such a result recomputes
it in its backward from the normalization's input, which is saved anyway.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet._utils._torch.autograd import SelfContainedFunction
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices.convolutional.algorithms import DirectSum
from wavelet.devices.convolutional.fusion import Activation, Normalized, normalize_in_torch
from wavelet.devices.convolutional.library import channels_last
from wavelet.devices.convolutional.native import ImageKernels
from wavelet.devices.convolutional.normalization import Normalization, Unnormalized
from wavelet.devices.convolutional.sliding_windows import SquareWindow
from wavelet.optimizations.kernels.own_results import OwnResults, Results


class KernelRun(NamedTuple):
    """The compiled kernels and, in an audit, the object that compares their results with torch's."""

    kernels: ImageKernels
    audit: OwnResults | None


class FastNormalization(SelfContainedFunction):
    """One autograd node for the normalization, residual and activation of ``origin``, whose operands are passed last.

    With an activation, the forward starts from ``values``, the activation's input, which gets no gradient. The nodes
    that made ``values`` thus have nothing to do, unless something else reads that tensor too.
    """

    @staticmethod
    def forward(
        ctx: Any, run: KernelRun, origin: Normalized, values: Tensor | None, in_place: bool, *_: Tensor | None
    ) -> Tensor:
        norm, _residual, activation = origin
        # The kernel may overwrite ``values``, so an audit reads them first.
        reference = None if run.audit is None or values is None else _reference_for(activation, values)

        passed = None  # which elements a ReLU has let through
        if values is None:
            output = origin.compute(run.kernels)
        elif activation.is_silu:
            output = run.kernels.normalization.silu(norm, values, in_place=in_place)
        else:
            output, passed = run.kernels.normalization.clamp(norm, values, activation.bounds, in_place=in_place)

        passed_in_torch = None
        if run.audit is not None and reference is not None:
            passed_in_torch = _audit_activation(run.audit, activation, reference, output)
        if in_place:
            ctx.mark_dirty(values)
        ctx.run = run
        ctx.settings = norm.settings
        ctx.is_silu = activation.is_silu
        _save(ctx, norm.images, norm.weight, norm.bias, norm.statistics, passed, passed_in_torch)
        ctx.set_materialize_grads(False)
        return output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> Results:
        if gradient is None:
            return (None,) * len(ctx.needs_input_grad)
        gradient = _readable(gradient)
        kernels, audit = ctx.run
        *saved, passed, passed_in_torch = _saved(ctx)
        norm = Normalization(ctx.settings, *saved)
        no_gradients = None, None, None, None
        needs = ctx.needs_input_grad[len(no_gradients) :]
        found = kernels.normalization.gradients(norm, gradient, passed, needs, has_silu=ctx.is_silu)

        if audit is not None:
            if ctx.is_silu:
                gradient = torch.ops.aten.silu_backward(gradient, kernels.normalization.normalize(norm))
            gradient = gradient if passed_in_torch is None else gradient.where(passed_in_torch, 0.0)
            _audit_norm_gradients(audit, found, norm, gradient, needs)
        return *no_gradients, *found


class FastConvolution(SelfContainedFunction):
    """Convolves with ``algorithm``. Given the ``origin`` of its input, it recomputes the input instead of saving it."""

    @staticmethod
    def forward(
        ctx: Any,
        images: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        run: KernelRun,
        algorithm: DirectSum,
        origin: Normalized | None,
    ) -> Tensor:
        output = algorithm.convolve(images, weight, bias)
        ctx.run = run
        ctx.algorithm = algorithm
        ctx.set_materialize_grads(False)
        if origin is None:
            _save(ctx, images, weight, None)
        else:
            ctx.settings = origin.norm.settings
            ctx.activation = origin.activation
            _save(ctx, origin.norm.images, weight, origin.norm.statistics)

        if run.audit is not None:
            run.audit.replace("result of a convolution", output, algorithm.in_torch().convolve, images, weight, bias)
            if origin is not None:
                recomputed = origin.compute(run.kernels)
                run.audit.compare("activation that a backward computes again", [recomputed], lambda: [images])
        return output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> Results:
        if gradient is None:  # zeros would let weight decay reach a layer that gets no gradient from torch
            return (None,) * len(ctx.needs_input_grad)
        gradient = _readable(gradient)
        kernels, audit = ctx.run
        images, weight, statistics = _saved(ctx)
        needs_images, needs_weight, needs_bias, *_ = ctx.needs_input_grad
        needs = needs_images, needs_weight
        found = None
        if statistics is not None and needs_weight:  # otherwise only the images' shape matters
            bounds, is_silu = ctx.activation
            if ctx.settings.groups is None and not is_silu:
                origin = Unnormalized(statistics.contiguous(), *bounds)
                found = ctx.algorithm.gradients_behind(gradient, images, origin, weight, needs)
            if found is None or audit is not None:  # the remaining algorithms and torch need the input itself
                norm = Normalization(ctx.settings, images, None, None, statistics)
                images = Normalized(norm, None, ctx.activation).compute(kernels)
        operands = gradient, images, weight, needs
        found = found or ctx.algorithm.gradients(*operands)

        if audit is not None:
            audit.compare("gradient of a convolution", found, ctx.algorithm.in_torch().gradients, *operands)
        return *found, gradient.sum((0, 2, 3)) if needs_bias else None, None, None, None


class FastMaxPool(SelfContainedFunction):
    """Max pooling that saves only one byte per output, for the position of the maximum."""

    @staticmethod
    def forward(ctx: Any, images: Tensor, run: KernelRun, window: SquareWindow) -> Tensor:
        output, winners = run.kernels.windows.pool(images, window)
        ctx.gradient_of = partial(run.kernels.windows.pool_gradient, shape=images.shape, window=window)
        _save(ctx, winners)
        ctx.set_materialize_grads(False)
        if run.audit is not None:  # torch's backward needs the images, so the output stands in for a gradient now
            found = output, ctx.gradient_of(output, winners)
            run.audit.compare("result or gradient of a max pooling", found, partial(_pool_and_back, images, window))
        return output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> Results:
        return None if gradient is None else ctx.gradient_of(_readable(gradient), *_saved(ctx)), None, None


def _reference_for(activation: Activation, values: Tensor) -> Tensor:
    """Return a copy of SiLU's input, which an audit may need in float64, or torch's result of a ReLU."""
    return values.clone() if activation.is_silu else values.clamp(*activation.bounds)


def _audit_activation(audit: OwnResults, activation: Activation, reference: Tensor, output: Tensor) -> Tensor | None:
    """Compare an activation with torch's. For a ReLU, return which elements torch has let through."""
    if activation.is_silu:
        audit.replace("result of an activation", output, F.silu, reference)
        return None
    audit.compare("result of an activation", [output], lambda: [reference])
    lowest, highest = activation.bounds
    return reference != lowest if math.isinf(highest) else (reference != lowest) & (reference != highest)


def _audit_norm_gradients(
    audit: OwnResults, found: Results, norm: Normalization, gradient: Tensor, needs: Sequence[bool]
) -> None:
    """Compare the gradients for the images, the weight, the bias and a residual with torch's."""

    def in_torch(gradient: Tensor, images: Tensor, weight: Any, bias: Any, *running: Any) -> Results:
        ones = images.new_ones(images.size(1))
        leaves = [(ones if leaf is None else leaf).detach().requires_grad_() for leaf in (images, weight, bias)]
        with torch.enable_grad():
            normalized = normalize_in_torch(norm.settings, *leaves, *running)
            gradients = *torch.autograd.grad(normalized, leaves, gradient), gradient
        return [result if is_needed else None for result, is_needed in zip(gradients, needs, strict=True)]

    operands = gradient, norm.images, norm.weight, norm.bias, *norm.mean_and_variance()
    audit.compare("gradient of a normalization", found, in_torch, *operands)


def _pool_and_back(images: Tensor, window: SquareWindow) -> Results:
    settings = [[value] * 2 for value in window]
    output, indices = torch.ops.aten.max_pool2d_with_indices(images, *settings)
    backward = torch.ops.aten.max_pool2d_with_indices_backward
    return output, backward(output, images, *settings, dilation=[1, 1], ceil_mode=False, indices=indices)


def _readable(gradient: Tensor) -> Tensor:
    """Return a gradient in channels-last memory. If this raises, the engine repeats the batch without the kernels."""
    gradient = gradient if is_plain_memory(gradient) else gradient.clone()  # torch may only note that it is zero
    if torch.is_grad_enabled() or not is_plain_memory(gradient):
        raise RuntimeError("the fast convolutions have only an ordinary backward: pass fast_convolutions=False.")
    return channels_last(gradient)


def _save(ctx: Any, *tensors: Tensor | None) -> None:
    ctx.save_for_backward(*tensors)
    ctx.forms = _forms_of(tensors)


def _saved(ctx: Any) -> Any:
    """Return the saved tensors. Raises if an assignment to ``.data`` would make a kernel read out of bounds."""
    tensors = ctx.saved_tensors
    if _forms_of(tensors) != ctx.forms:
        raise RuntimeError("a tensor that the backward needs has changed its shape, dtype or device since the forward.")
    return tensors


def _forms_of(tensors: Results) -> list[Any]:
    return [(tensor.shape, tensor.dtype, tensor.is_cpu) for tensor in tensors if tensor is not None]
