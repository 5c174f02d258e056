"""Programs that are saved while they skip tokens or use the image kernels, under each update rule.

The recordings since 0.6.0 depend on these programs, so they must not change.
"""

import copy
from contextlib import contextmanager

import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import Text, next_token, path_of, texts
from wavelet.testing import as_large_model

from .decisions import MORE_BATCHES, SAVED_AT, with_padding
from .programs import ASYNCHRONOUS_RULES, since

RELEASES = since("0.6.0")


def text_model():
    return Text(depth=1)


def image_model():
    torch.manual_seed(0)
    layers = nn.Conv2d(3, 32, 3, padding=1), nn.BatchNorm2d(32), nn.SiLU(), nn.Conv2d(32, 32, 3, padding=1)
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten())


def images(seed):
    return torch.randn(8, 3, 12, 12, generator=torch.Generator().manual_seed(seed)), torch.arange(8)


def classify_images(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


PROGRAMS = {
    **{f"skipping-{rule}": (text_model, texts, next_token, rule) for rule in ("synchronous", *ASYNCHRONOUS_RULES)},
    "reading-padding-neighbour": (text_model, texts, with_padding, "neighbour"),
    **{f"images-{rule}": (image_model, images, classify_images, rule) for rule in ("synchronous", "neighbour")},
}


@contextmanager
def running(name):
    """Yield a program's engine and model, and a function that trains on some seeds and describes each batch."""
    make_model, make_batch, loss, rule = PROGRAMS[name]
    model = make_model()

    def train(seeds):
        history = []
        for seed in seeds:
            engine.step(make_batch(seed))
            has_layout = "channels-last" in engine.schedule.rewritten
            history.append((path_of(engine.schedule), has_layout))
        return history

    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    with as_large_model(), wavelet.Wavelet(model, optimizer, loss, update=rule) as engine:
        yield engine, model, train


def resume(name, state):
    """Continue from a saved state. Return how each batch ran, and the model's final weights and buffers."""
    with running(name) as (engine, model, train):
        engine.load_state_dict(copy.deepcopy(state))
        history = train(range(SAVED_AT, SAVED_AT + MORE_BATCHES))
    return history, model.state_dict()


def record(folder):
    folder.mkdir()
    torch.set_num_threads(2)
    for name in PROGRAMS:
        with running(name) as (engine, _, train):
            train(range(SAVED_AT))
            state = engine.state_dict()
        torch.save([state, *resume(name, state)], folder / f"{name}.pt")
