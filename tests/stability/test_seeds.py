"""Rounding in a gradient that is nearly zero convicts no kernel, and a fault in such a gradient is still found."""

import pytest
import torch
from torch import nn
from wavelet.safety.checks.probe import TOLERANCE
from wavelet.safety.checks.projection import Comparison

from tests.support.networks import WITH_KERNELS

from .seeds import BODIES, schedules


@pytest.mark.parametrize("body", BODIES)
def test_a_cancelled_scale_costs_no_kernel(body):
    for seed in range(3):
        audited = [(schedule.rewritten, schedule.audit.batch) for schedule in schedules(body, seed)]
        assert audited == [(WITH_KERNELS, 0), (WITH_KERNELS, 1)]


@pytest.mark.parametrize(
    ("layer", "size", "has_image_kernels", "passes"),
    [(2, 1e-6, True, True), (2, 2e-5, True, False), (2, 1e-6, False, False), (1, 1e-6, True, False)],
)
def test_only_a_tiny_error_in_a_scale_is_excused(layer, size, has_image_kernels, passes):
    model = nn.Sequential(nn.Conv2d(2, 2, 1), nn.Conv2d(2, 2, 1), nn.BatchNorm2d(2))
    wanted = {id(model[0].weight): torch.ones(1).double(), id(model[layer].weight): torch.zeros(1).double()}
    found = wanted | {id(model[layer].weight): torch.full((1,), size).double()}
    _, error, _ = Comparison(model, wanted, [found], 0.0, has_image_kernels=has_image_kernels).errors([1.0])
    assert (error <= TOLERANCE) == passes
