"""A loss may edit its batch, since each call that may be followed by another gets a copy of it."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import Text, assert_close, classify, gradients, path_of, texts


def rescaling(model, batch):
    batch["images"] = batch["images"] / 255
    return F.cross_entropy(model(batch["images"]), batch["classes"])


def rescaling_in_place(model, batch):
    return F.cross_entropy(model(batch["images"].div_(255)), batch["classes"])


def popping(model, batch):
    classes = batch.pop("classes")
    return F.cross_entropy(model(batch["images"] / 255), classes)


def editing_what_holds_no_tensor(model, batch):
    return F.cross_entropy(model(batch["images"] / batch["settings"].pop("largest")), batch["classes"])


def assert_plain_on_copies(engine, model, loss, batch):
    engine.backward(copy.deepcopy(batch))
    found = gradients(model)
    loss(model, copy.deepcopy(batch)).backward()
    assert_close(found, gradients(model), 1e-4)


@pytest.mark.parametrize("loss", [rescaling, rescaling_in_place, popping, editing_what_holds_no_tensor])
@pytest.mark.parametrize("has_norm", [True, False], ids=["second wave alone", "microbatches"])
def test_an_audited_batch_is_edited_once(loss, has_norm):
    torch.manual_seed(0)
    norm = nn.BatchNorm2d(4) if has_norm else nn.Identity()
    model = nn.Sequential(nn.Conv2d(3, 4, 3, bias=False), norm, nn.SiLU(), nn.Flatten(), nn.Linear(144, 3))
    batch = {"images": 255 * torch.rand(12, 3, 8, 8), "classes": torch.randint(3, (12,)), "settings": {"largest": 255}}
    with wavelet.Wavelet(model, None, loss, audit=1, channels_last=False, fast_dropout=False) as engine:
        for _ in range(2):
            assert_plain_on_copies(engine, model, loss, batch)
    assert path_of(engine.schedule) == ("whole" if has_norm else "split")


def test_a_list_without_tensors_is_edited_once_in_a_batch_that_skips():
    def loss(model, batch):
        return batch["factors"].pop() * classify(model, batch)

    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss, microbatches=1, skip=True) as engine:
        assert_plain_on_copies(engine, model, loss, {**texts(), "factors": [1.0, 2.0, 3.0]})
    assert path_of(engine.schedule) == "whole skipping"
