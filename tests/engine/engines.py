"""A small model and its engine, for the tests of bugs that were reported in other projects."""

import torch

import wavelet
from tests.support.models import loss, mlp


def small():
    return mlp(depth=1, norm=False, dropout=0.0)


def momentum(parameters):
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.9, weight_decay=0.01)


def make(model=None, loss_function=loss, **options):
    model = small() if model is None else model
    options.setdefault("resync", None)
    return model, wavelet.Wavelet(model, momentum(model.parameters()), loss_function, **options)
