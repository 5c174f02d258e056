"""A convolution whose weight is much larger than its input runs in the plain loop's layout."""

import copy
from unittest import mock

import pytest
import torch
from torch import nn

import wavelet
from wavelet.devices.convolutional.strides import with_usual_strides
from wavelet.tape.images import convolution_node


@pytest.mark.parametrize("kind", [nn.Conv2d, nn.ConvTranspose2d])
@pytest.mark.parametrize("side", [4, 16, 32])
def test_the_layout_follows_the_sizes(kind, side, large_models):
    is_channels_last = side >= (16 if kind is nn.ConvTranspose2d else 32)
    torch.manual_seed(0)
    plain = nn.Sequential(nn.Conv2d(64, 128, 3, padding=1), nn.ReLU(), kind(128, 128, 4, 2, 1), nn.BatchNorm2d(128))
    model, images = wavelet.optimize(copy.deepcopy(plain)), torch.randn(2, 64, side, side)
    with mock.patch.object(convolution_node, "with_usual_strides", wraps=with_usual_strides) as to_plain_layout:
        found = model(images)
    wanted = plain(images)
    for result in found, wanted:
        (result * torch.linspace(-1, 1, result.size(3))).mean().backward()
    assert wavelet.savings(model).kernels["channels-last"] == 2
    assert to_plain_layout.called != is_channels_last
    torch.testing.assert_close(found + 0, wanted, rtol=1e-3, atol=1e-4)
    for ours, theirs in zip(model.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(ours.grad, theirs.grad, rtol=1e-3, atol=1e-4)
