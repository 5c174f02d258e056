"""The extreme values that a check puts at skipped tokens, so that a loss which reads them changes."""

from __future__ import annotations

import numpy
import torch
from torch import Tensor

from wavelet.devices.host import send
from wavelet.waves.batch.layouts import Layout

_OUTLIER_FACTOR = 3
"""A real value plus this many times the largest magnitude lies outside of all real values. Any factor above 2 does."""


def outliers(values: Tensor, layout: Layout) -> Tensor:
    """Return what, when added, takes each feature of the skipped tokens above or below all real ones."""
    return _OUTLIER_FACTOR * _signs_of_skipped(layout) * values.abs().amax(0)


def standing_out(dense: Tensor, values: Tensor, layout: Layout, *, in_range: bool) -> Tensor:
    """Move the skipped tokens beyond the real ``values``, or only to each feature's largest or smallest."""
    if not in_range:
        return dense + outliers(values, layout)
    signs = _signs_of_skipped(layout)
    extremes = torch.where(signs > 0, values.amax(0), values.amin(0))
    # The first term is exactly zero and only carries the gradient, so that rounding cannot leave the range.
    return (dense + dense.detach().neg()) + torch.where(signs == 0, dense.detach(), extremes)


def _signs_of_skipped(layout: Layout) -> Tensor:
    """Return a column with a random sign for each skipped position, and zero for the others."""
    generator = numpy.random.default_rng(0)  # torch's generator must not advance
    signs = torch.from_numpy(generator.choice([-1, 1], (layout.size, 1)))
    return send(signs * ~layout.real[:, None], layout.device)
