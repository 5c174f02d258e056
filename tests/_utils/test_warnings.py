"""Warnings can be filtered by class, and by the categories that earlier releases used."""

import pytest
import torch

import wavelet


@pytest.mark.parametrize("category", [wavelet.TrainingWarning, wavelet.WaveletWarning, UserWarning])
def test_a_parameter_outside_the_optimizer(category):
    model = torch.nn.Linear(2, 1)
    engine = wavelet.Wavelet(model, torch.optim.SGD([model.weight]), lambda model, batch: model(batch).mean())
    with engine, pytest.warns(category, match="'bias'"):
        engine.step(torch.ones(4, 2))
