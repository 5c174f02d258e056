"""What one way through a batch has computed, and how far that is from what another has."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet.devices import tensors_in
from wavelet.waves.checks.projection import Comparison, Projection, norm_of

_SMALL = 1e-2
"""A loss or a statistic may be what is left of larger terms, so below this size differences count absolutely."""
_NOT_AVERAGED = 2
"""An output may differ by so many times the tolerance, since it is not averaged as a loss is."""


class BatchOutcome(NamedTuple):
    """The results of a forward and a backward.

    Args:
        loss, outputs: of the whole batch.
        gradient: of the parameters, and of any other tensor that the loss trains, such as an input.
        buffers: the model's, after the forward.
    """

    loss: float
    outputs: Mapping[str, Any]
    gradient: Projection
    buffers: Sequence[Tensor]

    @property
    def is_finite(self) -> bool:
        """Whether its loss and its gradient are, so that a comparison with it means something."""
        return math.isfinite(self.loss) and math.isfinite(norm_of(self.gradient))


class Difference(NamedTuple):
    """The largest relative error among the results of two outcomes, and the name of that result."""

    error: float
    name: str


def gradient_error(model: nn.Module, found: BatchOutcome, wanted: BatchOutcome) -> float:
    """Return the relative error of the whole gradient, or of one parameter's on the same scale if that is larger."""
    if not (found.gradient or wanted.gradient):
        return 0.0
    overall, of_parameter, _ = Comparison(model, wanted.gradient, [found.gradient], 0.0).errors([1.0])
    return max(overall, of_parameter)


def difference(model: nn.Module, found: BatchOutcome, wanted: BatchOutcome, paddings: Sequence[Tensor]) -> Difference:
    """Compare all results. Outputs are compared only at real tokens, given the ``paddings`` of the batch."""
    differences = [
        Difference(gradient_error(model, found, wanted), "gradient"),
        Difference(abs(found.loss - wanted.loss) / max(abs(wanted.loss), _SMALL), "loss"),
        Difference(_largest_error(found.buffers, wanted.buffers, ()), "buffers"),
    ]
    for name, output in wanted.outputs.items():
        error = _largest_error(_numbers_in(found.outputs.get(name)), _numbers_in(output), paddings)
        differences.append(Difference(error / _NOT_AVERAGED, f"output {name!r}"))
    # NaN is the worst error of all, but compares as false with any.
    differences = [each._replace(error=math.inf) if math.isnan(each.error) else each for each in differences]
    return max(differences, key=lambda each: each.error)


def _numbers_in(output: Any) -> list[Tensor]:
    if isinstance(output, float):
        return [torch.tensor(output, device="cpu")]
    return [tensor.detach() for tensor in tensors_in(output)]


def _largest_error(found: Sequence[Tensor], wanted: Sequence[Tensor], paddings: Sequence[Tensor]) -> float:
    if [tensor.shape for tensor in found] != [tensor.shape for tensor in wanted]:
        return math.inf
    errors = [0.0]
    for ours, plain in zip(found, wanted, strict=True):
        if not plain.is_floating_point() or plain.layout != torch.strided:  # rounding may change an argmax altogether
            continue
        is_ignored = (ours == plain) | (ours.isnan() & plain.isnan()) | _at_padding(ours, paddings)
        distance = float((ours - plain).masked_fill_(is_ignored, 0).norm(dtype=torch.float64))
        size = float(plain.nan_to_num(0, 0, 0).norm(dtype=torch.float64))
        errors.append(math.inf if math.isnan(distance) else distance / max(size, _SMALL))
    return max(errors)


def _at_padding(output: Tensor, paddings: Sequence[Tensor]) -> Tensor:
    """Return which entries of an output belong to padding, in a shape that broadcasts to its own."""
    fitting = [padding for padding in paddings if padding.shape == output.shape[:2]]
    if fitting:  # with several, it is not known whose tokens these are
        padding = torch.stack(fitting).any(0).to(output.device)
        return padding.view(*padding.shape, *[1] * (output.dim() - 2))
    if paddings and output.dim() > 1:  # in other shapes, such as shifted ones, trimming has left zeros
        return output == 0
    return output.new_zeros((), dtype=torch.bool)
