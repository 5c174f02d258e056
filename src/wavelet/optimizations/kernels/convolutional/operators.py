"""Routes convolutions, normalizations, activations and max pooling to the image kernels.

Torch gets all unsupported calls, and so reports what is wrong with an invalid call.

Every call is computed at once, so the forward only ever sees ordinary tensors. What is fused is the graph. For example,
in ``relu(bn(x) + shortcut)`` the ReLU finds that its input is an unchanged sum with a normalization. Its node leads
straight to ``x``, the shortcut and the BatchNorm's parameters, and keeps only ``x`` and one bit for each element.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet._utils._torch.autograd import node_number
from wavelet._utils._torch.interception import apply_own
from wavelet._utils.blame import delegate
from wavelet.batch import cost
from wavelet.decisions.refusal import Code, Feature, Refusal
from wavelet.devices.convolutional import calls
from wavelet.devices.convolutional.algorithms import DirectSum, Pointwise, algorithm_for, bounded_algorithm_for
from wavelet.devices.convolutional.calls import are_vectors, is_float32, window_of
from wavelet.devices.convolutional.fusion import (
    ACTIVATIONS,
    ADDITIONS,
    IDENTITY,
    RELU,
    Normalized,
    activation_of,
    normalize_in_torch,
)
from wavelet.devices.convolutional.native import image_kernels
from wavelet.devices.convolutional.normalization import Normalization, NormSettings
from wavelet.devices.convolutional.strides import is_channels_last
from wavelet.optimizations.kernels.channels_last import GET_NODE, GRADIENT_ACCESS
from wavelet.optimizations.kernels.convolutional.functions import (
    FastConvolution,
    FastMaxPool,
    FastNormalization,
    KernelRun,
)
from wavelet.optimizations.kernels.convolutional.origins import Origins
from wavelet.optimizations.kernels.interface import Handler
from wavelet.optimizations.kernels.own_results import OwnResults
from wavelet.optimizations.kernels.products import FastProducts
from wavelet.optimizations.kernels.reasons import NOT_COMPILED, against_image_kernels, against_precision
from wavelet.optimizations.ledger import CHANNELS_LAST, Ledger
from wavelet.optimizations.uncounted_writes import UNCOUNTED_ACCESS

_FEATURE = Feature.FAST_CONVOLUTIONS
_TOO_SMALL = Refusal(Code.TOO_LITTLE_TO_SKIP, "the images are too small to pay for its host time")
_USUAL_LAYOUT = Refusal(Code.TOO_LITTLE_TO_SKIP, "it needs channels-last images, and no convolution has had any")
_NO_ALGORITHM = Refusal(Code.NOT_FASTER, "it has no faster algorithm for filters of these sizes, strides and dilations")


class ImageOperators:
    """Handles the operators of one forward. Each handler returns None to leave its call to torch.

    Args:
        ledger: The record of the current attempt. It says whether there is a tight budget or an audit, and is told
            when the kernels run, leave a call to torch or fail.
    """

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._origins = Origins()
        self._bypassed: set[int] = set()  # the numbers of the nodes that a fused node bypasses
        self._fixed_means: set[Tensor] = set()  # the running means that have a backward in evaluation mode

    def handlers(self) -> dict[Any, Handler]:
        """Return the handler of each operator, for `Kernel.handlers`."""
        return {
            torch.conv2d: lambda _, args, kwargs: self._convolution(*args, **kwargs),
            F.batch_norm: lambda _, args, kwargs: self._batch_norm(*args, **kwargs),
            F.group_norm: lambda _, args, kwargs: self._group_norm(*args, **kwargs),
            F.max_pool2d: lambda _, args, kwargs: self._max_pool(*args, **kwargs),
            **dict.fromkeys(ACTIVATIONS, self._activation),
            **dict.fromkeys(ADDITIONS, self._addition),
            **dict.fromkeys(GRADIENT_ACCESS, self._gradient_access),
            **dict.fromkeys(UNCOUNTED_ACCESS, self._uncounted_access),
            torch.autograd.grad: self._refuse_own_gradient,
        }

    def release(self) -> None:
        """Drop all references to tensors, for `Kernel.release`."""
        self._origins.clear()

    def _convolution(
        self,
        images: Tensor,
        weight: Tensor,
        bias: Tensor | None = None,
        stride: Any = 1,
        padding: Any = 0,
        dilation: Any = 1,
        groups: int = 1,
    ) -> Tensor | None:
        if not self._suits(images, calls.WORK_PER_ELEMENT):
            self._ledger.decline(_FEATURE, self._why_unsuitable(images))
            return None
        if not (is_float32(weight) and weight.dim() == 4 and weight.numel()):
            return None
        window = window_of(images, weight.shape[2:], stride, padding, dilation)
        fits = weight.size(1) * groups == images.size(1) and len(weight) % groups == 0
        if window is None or not fits or not are_vectors(len(weight), bias):
            self._ledger.decline(_FEATURE, _NO_ALGORITHM)
            return None
        if self._ledger.is_bounded:
            algorithm = bounded_algorithm_for(images, weight, window, groups, is_measuring=self._ledger.is_measuring)
        else:
            algorithm = algorithm_for(images, weight, window, groups)
        origin = self._origins.of(images)
        if origin is not None and origin.residual is not None:
            origin = None
        if origin is not None and origin.activation.is_silu and not self._ledger.is_bounded:
            origin = origin if calls.may_recompute_silu(images, weight, window.stride) else None
        if algorithm is DirectSum and origin is None:
            self._ledger.decline(_FEATURE, _NO_ALGORITHM)
            return None
        if (run := self._start()) is None:
            return None
        if origin is not None:
            self._ledger.uncounted_writes.rely_on(_FEATURE, images, origin.norm.images)
        if issubclass(algorithm, Pointwise):
            tiles = FastProducts.tiles_for_convolution(self._ledger, weight)
            convolver: DirectSum = algorithm(run.kernels, window, groups, tiles=tiles)
        else:
            convolver = algorithm(run.kernels, window, groups)
        return apply_own(FastConvolution, images, weight, bias, run, convolver, origin)

    def _batch_norm(
        self,
        images: Tensor,
        mean: Any,
        variance: Any,
        *,
        weight: Any,
        bias: Any,
        training: bool,
        momentum: Any,
        eps: Any,
    ) -> Tensor | None:
        if training and mean in self._fixed_means:  # torch's backward reads the new statistics, and ours the old
            text = "the forward updates running statistics that it has used in evaluation mode"
            self._ledger.note(Code.BATCH_STATISTICS, text, _FEATURE)
        has_running = all(running is not None and not running.requires_grad for running in (mean, variance))
        has_none = mean is None and variance is None
        if not (has_running or (has_none and training)) or not isinstance(momentum, int | float):
            return None
        run = self._start_normalization(images, eps, weight, bias, mean, variance)
        if run is None:
            return None
        norm = run.kernels.normalization.measure(
            NormSettings(None, eps, not training), images, weight, bias, (mean, variance)
        )
        if training and has_running:  # before the node is made, at which a recomputation may stop
            norm.update_running(mean, variance, momentum)
        output = self._normalize(run, norm, mean, variance)
        if not training and output.requires_grad:
            self._fixed_means.add(mean)
        return output

    def _group_norm(self, images: Tensor, groups: Any, *, weight: Any, bias: Any, eps: Any) -> Tensor | None:
        if type(groups) is not int or groups < 1 or images.dim() != 4 or images.size(1) % groups:
            return None
        run = self._start_normalization(images, eps, weight, bias)
        if run is None:
            return None
        return self._normalize(run, run.kernels.normalization.measure(NormSettings(groups, eps), images, weight, bias))

    def _start_normalization(self, images: Tensor, epsilon: Any, *vectors: Any) -> KernelRun | None:
        has_epsilon = isinstance(epsilon, float) and epsilon > 0
        suits = self._suits(images, calls.WORK_PER_NORMALIZED_ELEMENT / torch.get_num_threads())
        return self._start() if has_epsilon and suits and are_vectors(images.size(1), *vectors) else None

    def _normalize(self, run: KernelRun, norm: Normalization, mean: Any = None, variance: Any = None) -> Tensor:
        origin = Normalized(norm)
        output = apply_own(FastNormalization, run, origin, None, False, *origin.operands())
        if run.audit is not None:
            operands = norm.settings, norm.images, norm.weight, norm.bias, mean, variance
            run.audit.replace("result of a normalization", output, normalize_in_torch, *operands)
        return self._origins.add(output, origin)

    def _addition(self, func: Any, args: Any, kwargs: Any) -> Tensor | None:
        """Let torch add a residual to a normalization's result, and record the sum's origin."""
        if kwargs or len(args) != 2:
            return None
        for normalized, residual in (args, args[::-1]):
            origin = self._origins.of(normalized)
            if origin is None or origin.residual is not None or origin.activation != IDENTITY:
                continue
            if not is_float32(residual) or residual.shape != normalized.shape:
                return None
            total: Tensor = delegate(func, *args)
            is_residual_kept = total.untyped_storage() is not residual.untyped_storage()
            if is_residual_kept and is_channels_last(total):
                self._origins.add(total, origin._replace(residual=residual))
                if total is not normalized:
                    self._bypassed.add(node_number(normalized.grad_fn))
            return total
        return None

    def _activation(self, func: Any, args: Any, kwargs: Any) -> Tensor | None:
        values = args[0]
        origin = self._origins.of(values)
        if origin is None or origin.activation != IDENTITY:
            return None
        activation = activation_of(func, kwargs)
        if activation is None or (activation.is_silu and origin.residual is not None):
            return None
        origin = origin._replace(activation=activation)
        in_place = func in (torch.relu_, Tensor.relu_) or bool(kwargs.get("inplace"))
        if (run := self._start()) is None:
            return None
        self._bypassed.add(node_number(values.grad_fn))
        output = apply_own(
            FastNormalization,
            run,
            origin,
            values if in_place else values.detach(),
            in_place,
            *origin.operands(),
        )
        self._ledger.uncounted_writes.rely_on(_FEATURE, origin.norm.images)
        if activation == RELU:  # torch's backward reads the result of a ReLU, and the input of the others
            self._ledger.uncounted_writes.rely_on(_FEATURE, output)
        elif not in_place:
            self._ledger.uncounted_writes.rely_on(_FEATURE, values)
        if origin.residual is None:
            return self._origins.add(output, origin)
        self._origins.forget(values)  # which frees the residual
        return output

    def _max_pool(
        self,
        images: Tensor,
        size: Any,
        *,
        stride: Any,
        padding: Any,
        dilation: Any,
        ceil_mode: bool,
        return_indices: bool,
    ) -> Tensor | None:
        if ceil_mode or return_indices or not self._suits(images, calls.WORK_PER_ELEMENT) or isinstance(padding, str):
            return None
        window = window_of(images, size, size if stride is None else stride, padding, dilation)
        if window is None or not window.is_native or (run := self._start()) is None:
            return None
        return apply_own(FastMaxPool, images, run, window)

    def _suits(self, value: Any, work_per_element: float) -> bool:
        """Whether a value is a large batch of channels-last float32 images.

        Under a budget any size counts as large, since one measured size stands for all others.
        """
        if not is_float32(value) or value.dim() != 4:
            return False
        count, channels, height, width = value.shape
        elements = count * channels * height * width
        is_large = elements > 0 if self._ledger.is_bounded else work_per_element * elements > cost.MIN_WORK
        return is_large and height * width > 1 and is_channels_last(value) and not against_precision(value.dtype)

    def _why_unsuitable(self, images: Tensor) -> Refusal:
        if reason := against_precision(images.dtype):
            return reason
        if is_float32(images) and images.dim() == 4 and is_channels_last(images):
            return _TOO_SMALL
        return self._ledger.declined.get(CHANNELS_LAST, _USUAL_LAYOUT)

    def _start(self) -> KernelRun | None:
        """Return the kernels and record their use; None if they are unavailable or must not run here."""
        if reason := against_image_kernels():
            self._ledger.decline(_FEATURE, reason)
            return None
        kernels = image_kernels()
        if kernels is None:
            self._ledger.decline(_FEATURE, NOT_COMPILED)
            return None
        self._ledger.used.add(_FEATURE)
        return KernelRun(kernels, OwnResults.in_audit(self._ledger, _FEATURE))

    def _gradient_access(self, func: Any, args: Any, kwargs: Any) -> None:
        """Fuse nothing across a hook, and fail if it comes too late for that."""
        node = args[0].grad_fn
        if node is None:
            return
        self._origins.clear()
        shows_fused_node = func == GET_NODE and node.name() == "FastNormalizationBackward"
        if shows_fused_node or node_number(node) in self._bypassed:
            text = "the forward hooks a gradient between a normalization and an activation that has already run"
            self._ledger.note(Code.HOOK, text, _FEATURE)

    def _uncounted_access(self, func: Any, args: Any, kwargs: Any) -> None:
        """Fuse nothing across a write that no version would show."""
        self._origins.clear()
        self._ledger.uncounted_writes.watch(func, args[0])

    def _refuse_own_gradient(self, func: Any, args: Any, kwargs: Any) -> None:
        """Refuse ``autograd.grad``, which may ask for a second derivative or for a bypassed tensor's gradient."""
        if _FEATURE in self._ledger.used:
            self._ledger.stop(Code.OWN_BACKWARD, "the loss function takes a gradient of its own", _FEATURE)
