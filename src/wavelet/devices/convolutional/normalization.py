"""Bindings for ``normalization.cpp``, which fuses BatchNorm or GroupNorm with the activation that follows it."""

import math
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet.devices.convolutional.library import (
    ImageLibrary,
    call_structure,
    channels_last,
    empty_images,
    trial_values,
    without_gaps,
)

_MEASURE, _NORMALIZE, _CLAMP, _APPLY_SILU, _DIFFERENTIATE = range(5)
_NUM_STATISTICS = 4
_ROWS_PER_WORD = 32

Bounds = tuple[float, float]
"""The lowest and the highest value that a ReLU lets through."""

UNBOUNDED = -math.inf, math.inf


class NormSettings(NamedTuple):
    """A norm layer's options. For BatchNorm, ``groups`` is None, and ``is_fixed`` selects the running statistics."""

    groups: int | None
    epsilon: float
    is_fixed: bool = False

    def num_segments(self, images: Tensor) -> int:
        """Return how many sets of statistics these images have."""
        return 1 if self.groups is None else len(images)


class Normalization(NamedTuple):
    """The operands of one norm call, and the ``statistics`` from which one pass computes its output."""

    settings: NormSettings
    images: Tensor
    weight: Tensor | None
    bias: Tensor | None
    statistics: Tensor

    def mean_and_variance(self) -> tuple[Tensor, Tensor]:
        """Return a BatchNorm's mean and biased variance for each channel."""
        batch_statistics = self.statistics[0]
        return batch_statistics[0], batch_statistics[1]

    def update_running(self, mean: Tensor, variance: Tensor, momentum: float) -> None:
        """Update a BatchNorm's running statistics. As in torch, their version counters do not change."""
        count = self.images.numel() // self.images.size(1)
        new_mean, new_variance = self.mean_and_variance()
        mean.data.lerp_(new_mean, momentum)
        variance.data.lerp_(new_variance * (count / (count - 1)), momentum)


class Unnormalized(NamedTuple):
    """The statistics and ReLU bounds that recompute a convolution's input from the preceding BatchNorm's input."""

    statistics: Tensor
    lowest: float
    highest: float


class NativeNormalization(ImageLibrary):
    """Computes BatchNorm and GroupNorm, and the ReLU or SiLU that follows them."""

    name = "normalization"
    structure = call_structure(
        (
            *("input", "weight", "bias", "fixed_mean", "fixed_variance", "statistics", "passed", "gradient", "output"),
            *("grad_residual", "grad_weight", "grad_bias"),
        ),
        ("segments", "rows", "channels", "group_size", "has_fixed_statistics", "has_silu"),
        ("epsilon", "lowest", "highest"),
    )

    def measure(
        self,
        settings: NormSettings,
        images: Tensor,
        weight: Tensor | None,
        bias: Tensor | None,
        running: Sequence[Tensor | None] = (None, None),
    ) -> Normalization:
        """Find the statistics of a call. If they are fixed, they come from the ``running`` mean and variance."""
        statistics = images.new_empty(settings.num_segments(images), _NUM_STATISTICS, images.size(1))
        norm = Normalization(settings, images, weight, bias, statistics)
        mean, variance = map(without_gaps, running)
        parameters = {"weight": without_gaps(weight), "bias": without_gaps(bias)}
        self._pass_over(_MEASURE, norm, images, **parameters, fixed_mean=mean, fixed_variance=variance)
        return norm

    def normalize(self, norm: Normalization, bounds: Bounds = UNBOUNDED, *, has_silu: bool = False) -> Tensor:
        """Return the normalized images, either clamped to the bounds or passed through a SiLU."""
        output = empty_images(*norm.images.shape)
        lowest, highest = bounds
        self._pass_over(_NORMALIZE, norm, norm.images, output=output, lowest=lowest, highest=highest, has_silu=has_silu)
        return output

    def silu(self, norm: Normalization, values: Tensor, *, in_place: bool) -> Tensor:
        """Apply a SiLU to channels-last values that have the shape of ``norm.images``."""
        assert values.is_contiguous(memory_format=torch.channels_last), "the kernel would write to other elements"
        output = values if in_place else empty_images(*values.shape)
        self._pass_over(_APPLY_SILU, norm, values, output=output.data_ptr())
        return output

    def clamp(self, norm: Normalization, values: Tensor, bounds: Bounds, *, in_place: bool) -> tuple[Tensor, Tensor]:
        """Clamp channels-last values shaped like ``norm.images``. Also return a bit mask of those left unclamped."""
        assert values.is_contiguous(memory_format=torch.channels_last), "the kernel would write to other elements"
        output = values if in_place else empty_images(*values.shape)
        segments, rows, channels = _sizes_of(norm)
        passed = values.new_empty((segments, math.ceil(rows / _ROWS_PER_WORD), channels), dtype=torch.int32)
        lowest, highest = bounds
        self._pass_over(_CLAMP, norm, values, output=output.data_ptr(), passed=passed, lowest=lowest, highest=highest)
        return output, passed

    def gradients(
        self,
        norm: Normalization,
        gradient: Tensor,
        passed: Tensor | None,
        needs: Sequence[bool],
        *,
        has_silu: bool = False,
    ) -> list[Tensor | None]:
        """Return the gradients of the images, the weight, the bias, and a residual that is added before the ReLU.

        A gradient is None where ``needs`` is false. ``passed`` is the bit mask from `clamp`.
        """
        needs_images, needs_weight, needs_bias, needs_residual = needs
        shape = norm.images.shape
        results = {
            "output": empty_images(*shape) if needs_images or has_silu else None,
            "grad_weight": gradient.new_empty(shape[1]) if needs_weight else None,
            "grad_bias": gradient.new_empty(shape[1]) if needs_bias else None,
            "grad_residual": empty_images(*shape) if needs_residual else None,
        }
        operands = {"weight": without_gaps(norm.weight), "gradient": channels_last(gradient), "passed": passed}
        self._pass_over(_DIFFERENTIATE, norm, norm.images, **operands, **results, has_silu=has_silu)
        return [result if is_needed else None for result, is_needed in zip(results.values(), needs, strict=True)]

    def _pass_over(self, operation: int, norm: Normalization, values: Tensor, **fields: Any) -> None:
        segments, rows, channels = _sizes_of(norm)
        self._run(
            operation,
            input=channels_last(values),
            statistics=norm.statistics.contiguous(),
            segments=segments,
            rows=rows,
            channels=channels,
            group_size=channels // (norm.settings.groups or channels),
            has_fixed_statistics=norm.settings.is_fixed,
            epsilon=norm.settings.epsilon,
            **fields,
        )

    def _trial(self) -> Iterable[tuple[Any, Tensor]]:
        images, weight = trial_values(2, 21, 7, 9).requires_grad_(), trial_values(21).requires_grad_()
        wanted = F.group_norm(images, 3, weight, eps=1e-5).relu()
        norm = self.measure(NormSettings(3, 1e-5), images, weight, None)
        output, passed = self.clamp(norm, self.normalize(norm), (0.0, math.inf), in_place=True)
        found = output, *self.gradients(norm, images, passed, (True, True, False, False))[:2]
        yield from zip(found, (wanted, *torch.autograd.grad(wanted, (images, weight), images)), strict=True)
        yield self.normalize(norm, has_silu=True), F.silu(F.group_norm(images, 3, weight, eps=1e-5))


def _sizes_of(norm: Normalization) -> tuple[int, int, int]:
    """Return the number of segments (sets of statistics), of pixels in each segment, and of channels."""
    segments, _, channels = norm.statistics.shape
    return segments, norm.images.numel() // (segments * channels), channels
