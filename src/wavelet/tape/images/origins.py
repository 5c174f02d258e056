"""How a hidden tensor was computed from the input of a normalization, so that later nodes need not save it."""

from collections.abc import Iterable
from typing import NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch.interception import saved_tensor_hooks
from wavelet._utils._torch.tensors import version_of
from wavelet.devices.convolutional.fusion import Normalized
from wavelet.tape.images.hidden import Exposure, HiddenImages

_Stamp = list[tuple[int, bool, bool]]


class Origin(NamedTuple):
    """A normalization, with the residual and the activation that have followed it.

    Args:
        steps: Those operators and their operands.
        source: An alias of the normalization's input, which keeps the hidden memory if that input is exposed.
        running: The running mean and variance, if the normalization has used them.
        exposures: Those of the normalization's input, and of the results between it and this tensor.
        stamp: The counts of writes and the autograd flags of the operands, which show a later change.
    """

    steps: Normalized
    source: Tensor
    running: tuple[Tensor, ...]
    exposures: tuple[Exposure, ...]
    stamp: _Stamp

    @classmethod
    def of(cls, steps: Normalized, source: HiddenImages, running: tuple[Tensor, ...]) -> Origin:
        """Describe the result of a normalization of hidden values."""
        source.is_source = True
        return cls(steps, source.values.detach(), running, (source.exposure,), _stamp(steps.operands()))

    def followed_by(self, steps: Normalized, before: HiddenImages) -> Origin:
        """Describe the result of a further operator on the tensor ``before``, which has this origin."""
        return Origin(steps, self.source, self.running, (*self.exposures, before.exposure), _stamp(steps.operands()))


def may_fuse() -> bool:
    """Whether nodes may rely on origins. In a checkpointed block, each must save the same whatever was exposed."""
    return torch.is_grad_enabled() and saved_tensor_hooks() is None


def origin_of(state: HiddenImages | None) -> Origin | None:
    """Return the origin of hidden values, unless they have none or one of its operands has changed."""
    origin: Origin | None = None if state is None else state.origin
    if origin is None or not may_fuse() or origin.stamp != _stamp(origin.steps.operands()):
        return None
    return None if any(exposure.has_happened for exposure in origin.exposures) else origin


def _stamp(operands: Iterable[Tensor | None]) -> _Stamp:
    return [(version_of(tensor), tensor.requires_grad, tensor.is_leaf) for tensor in operands if tensor is not None]
