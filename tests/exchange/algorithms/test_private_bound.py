"""PrivateGossip bounds every gradient, finite or not."""

import pytest
import torch

from wavelet.exchange import PrivateGossip, Trajectory


@pytest.mark.parametrize("value", [torch.nan, torch.inf, -torch.inf, 3e38, 5.0, 0.0])
def test_the_norm_stays_within_the_bound(group_of_one, value):
    gradients = [torch.tensor([value, 0.0]), torch.full((3,), 7.0 * bool(value))]
    PrivateGossip(1, max_norm=0.5, noise=0).gradient(Trajectory(0, 2), gradients)
    assert torch.cat(gradients).norm() <= 0.5 + 1e-6
