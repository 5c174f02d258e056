"""A small network with each operator that the kernels take, and its comparison with the plain loop."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import assert_close, gradients

WITH_KERNELS = "channels-last", "fast convolutions"


class Network(nn.Module):
    """``between`` gets the network and its first convolution's result, and returns the input of its second."""

    def __init__(self, between=lambda model, maps: model.norm(maps).relu_(), norm=nn.BatchNorm2d):
        super().__init__()
        torch.manual_seed(0)
        self.between = between
        self.first, self.norm = nn.Conv2d(3, 32, 3, padding=1, bias=False), norm(32)
        self.second = nn.Conv2d(32, 33, 3, padding="same")
        self.head = nn.Sequential(
            *(nn.Conv2d(33, 33, 3, 1, 1, groups=33), nn.Conv2d(33, 4, 1), nn.MaxPool2d(3, 2, 1)),
            *(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.ELU(inplace=True)),
        )
        for parameter in self.norm.parameters():
            nn.init.normal_(parameter)

    def forward(self, pixel_values, labels):
        maps = self.second(self.between(self, self.first(pixel_values)))
        return {"loss": F.cross_entropy(self.head(maps), labels)}


def images(seed=0, count=3):
    generator = torch.Generator().manual_seed(seed)
    return {"pixel_values": torch.randn(count, 3, 5, 6, generator=generator), "labels": torch.arange(count) % 4}


def classify(model, batch):
    return model(**batch)["loss"]


def assert_trains_plainly(model, batch=None, loss=classify, **options):
    """Return the schedule."""
    plain, batch = copy.deepcopy(model), batch or images()
    with torch.random.fork_rng():
        wanted = loss(plain, batch)
    wanted.backward()
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        assert engine.backward(batch).loss == pytest.approx(wanted.item(), rel=1e-5)
    assert_close(gradients(model), gradients(plain))
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=1e-5, atol=1e-6)
    return engine.schedule
