"""What the kernels fuse: a normalization, then an optional added residual, and then an activation."""

import math
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet.devices.convolutional.native import ImageKernels
from wavelet.devices.convolutional.normalization import UNBOUNDED, Bounds, Normalization, NormSettings


class Activation(NamedTuple):
    """A ReLU with these bounds, or SiLU. By default it changes nothing."""

    bounds: Bounds = UNBOUNDED
    is_silu: bool = False


IDENTITY, RELU, SILU = Activation(), Activation((0.0, math.inf)), Activation(is_silu=True)
_WITHOUT_OPTIONS: dict[Any, Activation] = {
    **dict.fromkeys((F.relu, torch.relu, Tensor.relu, torch.relu_, Tensor.relu_), RELU),
    F.relu6: Activation((0.0, 6.0)),
    F.silu: SILU,
}
ACTIVATIONS = *_WITHOUT_OPTIONS, F.hardtanh
ADDITIONS = torch.add, Tensor.add, Tensor.add_, Tensor.__add__, Tensor.__iadd__


class Normalized(NamedTuple):
    """How a tensor was computed: a normalization, then an optional added residual, and then an activation."""

    norm: Normalization
    residual: Tensor | None = None
    activation: Activation = IDENTITY

    def operands(self) -> tuple[Tensor | None, ...]:
        """Return the operands that may get a gradient."""
        return self.norm.images, self.norm.weight, self.norm.bias, self.residual

    def compute(self, kernels: ImageKernels) -> Tensor:
        """Compute the normalization and its activation. There must be no residual."""
        bounds, is_silu = self.activation
        return kernels.normalization.normalize(self.norm, bounds, has_silu=is_silu)


def activation_of(func: Any, kwargs: dict[str, Any]) -> Activation | None:
    """Describe a call of one of the `ACTIVATIONS`, or return None if the kernels do not take its bounds."""
    if func is not F.hardtanh:
        return _WITHOUT_OPTIONS[func]
    lowest, highest = kwargs["min_val"], kwargs["max_val"]
    are_finite = all(isinstance(bound, int | float) and math.isfinite(bound) for bound in (lowest, highest))
    return Activation((lowest, highest)) if are_finite and lowest < highest else None


def normalize_in_torch(
    settings: NormSettings, images: Tensor, weight: Any, bias: Any, mean: Any, variance: Any
) -> Tensor:
    """Return torch's result. ``mean`` and ``variance`` are used only by a BatchNorm with fixed statistics."""
    if settings.groups is not None:
        return F.group_norm(images, settings.groups, weight, bias, settings.epsilon)
    if not settings.is_fixed:
        mean = variance = None
    return F.batch_norm(images, mean, variance, weight, bias, training=not settings.is_fixed, eps=settings.epsilon)
