"""No trial of ours fails an assertion in a kernel, after which the emulated GPU, like a real one, is lost."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.emulated_cuda import gpu
from tests.emulated_cuda.worker import on_cuda
from tests.support.on_gpu import CUDA
from tests.support.texts import assert_plain
from wavelet.devices import move
from wavelet.safety.checks.device_asserts import asserting_on_host
from wavelet.testing import as_large_model

CALLS = {  # each takes a matrix of shape (3, 4) with values between 0 and 1, and a vector of one index
    "gather": lambda values, index: values.gather(1, index[None]),
    "scatter": lambda values, index: values.scatter_(1, index[None], 1.0),
    "index_select": lambda values, index: values.index_select(1, index),
    "index_add": lambda values, index: values.index_add(1, index, values[:, :1]),
    "index_fill": lambda values, index: values.index_fill(1, index, 0),
    "index": lambda values, index: values[:, index],
    "index after a mask": lambda values, index: values[values[:, 0] >= 0, index],
    "negative index": lambda values, index: values[:, -1 - index],
    "assignment": lambda values, index: values.index_put_((index * 0, index), values[0, :1].clone()),
    "take": lambda values, index: values.take(index + 8),
    "embedding": lambda values, index: F.embedding(index, values.T),
    "embedding_bag": lambda values, index: F.embedding_bag(index[None], values.T.contiguous()),
    "cross_entropy": lambda values, index: F.cross_entropy(values[:2], torch.cat([index, index * 0 - 100])),
    "cross_entropy of pixels": lambda values, index: F.cross_entropy(values[:1, :, None, None], index[None, None]),
    "binary_cross_entropy": lambda values, index: F.binary_cross_entropy(values + (index - 3), values),
    "bernoulli": lambda values, index: torch.bernoulli(values + (index - 3)),
    "multinomial": lambda values, index: torch.multinomial(values - (index - 3), 1),
    "masked_scatter": lambda values, index: values.masked_scatter(torch.arange(4, device=CUDA) < index, values[:, 1:]),
}


@pytest.mark.parametrize("name", CALLS)
@on_cuda
def test_what_would_fail_an_assertion_raises_on_the_host(name):
    def call(index):
        return CALLS[name](torch.rand(3, 4).to(CUDA), torch.tensor([index]).to(CUDA))

    with asserting_on_host(CUDA):
        call(3)
        with pytest.raises(RuntimeError):
            call(4)
    assert not gpu.failed_assertion

    with pytest.raises((IndexError, RuntimeError)):
        call(4)
    with pytest.raises(RuntimeError, match="device-side assert"):
        call(3)
    gpu.failed_assertion = ""


def padded_ids():
    mask = torch.arange(40) < torch.linspace(4, 40, 32)[:, None]
    return torch.randint(1, 50, mask.shape) * mask


@pytest.mark.parametrize("options", [{}, {"budget": "1GiB"}], ids=["check", "budget"])
@on_cuda
def test_labels_that_count_the_whole_batch_survive_trials_on_a_few_samples(options):
    def loss(model, batch):
        queries, documents = (model(batch[name])[:, 0] for name in ("queries", "documents"))
        return F.cross_entropy(queries @ documents.T, batch["positives"])

    model = nn.Sequential(nn.Embedding(50, 32, padding_idx=0), nn.Linear(32, 32)).to(CUDA)
    batch = move({"queries": padded_ids(), "documents": padded_ids(), "positives": torch.arange(32).flip(0)}, CUDA)
    with as_large_model(), wavelet.Wavelet(model, None, loss, **options) as engine:
        assert_plain(engine, model, loss, batch, path="whole")
    assert "out of bounds" in engine.schedule.reason


@on_cuda
def test_outliers_at_the_padding_do_not_reach_a_binary_cross_entropy():
    def loss(model, batch):
        losses = F.binary_cross_entropy(model(batch["input_ids"]), batch["tags"], reduction="none").mean(-1)
        return (losses * batch["attention_mask"]).sum() / batch["attention_mask"].sum()

    layers = nn.Embedding(50, 32, padding_idx=0), nn.Linear(32, 32), nn.GELU(), nn.Linear(32, 5), nn.Sigmoid()
    model, ids = nn.Sequential(*layers).to(CUDA), padded_ids()
    batch = move({"input_ids": ids, "attention_mask": (ids > 0).long(), "tags": torch.rand(32, 40, 5).round()}, CUDA)
    with as_large_model(), wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, batch, path="whole skipping")
