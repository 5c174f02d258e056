"""The values that stand in for skipped tokens. An audit varies them, so that a loss which reads them changes."""

from __future__ import annotations

import enum

import numpy
import torch
from torch import Tensor

from wavelet.batch.layouts import Layout
from wavelet.devices.host import send

OUTLIER_FACTOR = 3
"""A real value plus this many times the largest magnitude lies outside of all real values. Any factor above 2 does."""


class StandIns(enum.Enum):
    """The values that an audit puts at skipped tokens."""

    OUTLIERS = enum.auto()
    """Values outside the range of the real tokens."""
    EXTREMES = enum.auto()
    """The largest or the smallest value among the real tokens."""
    USUAL = enum.auto()
    """As outside of audits: the values of a real token, or zeros in attention's output."""


def write_stand_ins(stand_ins: StandIns | None, dense: Tensor, layout: Layout, token_dims: int = 1) -> None:
    """Replace the usual values of the skipped tokens, if ``stand_ins`` asks for others.

    ``dense`` is an activation with all positions, whose first ``token_dims`` dimensions count the tokens. ``layout``
    says which tokens were skipped. The activation is written in place, so that a budget needs no more room.
    """
    if stand_ins in (None, StandIns.USUAL):
        return
    values = dense.data  # a backward that has saved them reads no skipped token
    dims = tuple(range(token_dims))
    generator = numpy.random.default_rng(0)  # torch's generator must not advance
    signs = torch.from_numpy(generator.choice([-1, 1], layout.size)) * ~layout.real
    signs = send(signs, layout.device).view(*values.shape[:token_dims], *[1] * (values.dim() - token_dims))
    # The zeros in attention's output may lie outside of the real tokens' range, so they must not count for it.
    first_real = numpy.unravel_index(int(layout.live[0]), values.shape[:token_dims])
    torch.where(signs != 0, values[first_real].clone(), values, out=values)
    largest, smallest = values.amax(dims), values.amin(dims)
    if stand_ins is StandIns.EXTREMES:
        torch.where(signs > 0, largest, values, out=values)
        torch.where(signs < 0, smallest, values, out=values)
    else:
        values.addcmul_(signs.to(values.dtype), torch.maximum(largest, -smallest), value=OUTLIER_FACTOR)
