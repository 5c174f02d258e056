"""A BatchNorm stops skipping only if its statistics would include the padding."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.emulated_cuda.worker import on_cuda
from tests.exchange.ranks import run_all
from tests.support.texts import WORDS, Text, assert_close, gradients, logits, pooled, schedule_as_large, texts
from tests.support.torch_versions import fully_shard
from wavelet.devices import move
from wavelet.testing import as_large_model


def in_tower(model, batch):
    return pooled(model.text, batch) + model.tower(batch["images"])


def in_checkpointed_tower(model, batch):
    return pooled(model.text, batch) + checkpoint(model.tower, batch["images"], use_reentrant=False)


def after_pooling(model, batch):
    return model.norm(pooled(model.text, batch))


def on_first_token(model, batch):
    return model.norm(logits(model.text, batch)[:, 0])


def over_tokens(model, batch):
    return model.norm(logits(model.text, batch).transpose(1, 2))[..., 0]


def over_flattened_tokens(model, batch):
    scores = logits(model.text, batch)
    return model.norm(scores.flatten(0, 1)).view_as(scores)[:, 0]


def over_shifted_tokens(model, batch):
    return model.norm(logits(model.text, batch)[:, 1:].transpose(1, 2))[..., 0]


def only_for_its_statistics(model, batch):
    model.norm(logits(model.text, batch).detach().mean(1))
    return pooled(model.text, batch)


class Classifier(nn.Module):
    def __init__(self, scores):
        super().__init__()
        self.scores, self.text, self.norm = scores, Text(depth=1), nn.BatchNorm1d(WORDS)
        layers = nn.Conv2d(3, 32, 3), nn.BatchNorm2d(32), nn.Tanh(), nn.Conv2d(32, 32, 3), nn.Flatten()
        self.tower = nn.Sequential(*layers, nn.Linear(32, WORDS))

    def forward(self, batch):
        return F.cross_entropy(self.scores(self, batch), batch["classes"])


def loss(model, batch):
    return model(batch)


def train(scores, wrap=lambda model: model, seeds=range(3), device="cpu", **options):
    """Compare the gradients and the running statistics with the plain loop's, and return the schedules."""
    model, schedules = Classifier(scores).to(device), []
    plain, model = wrap(copy.deepcopy(model)), wrap(model)
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for seed in seeds:
            batch = move({**texts(seed), "images": torch.randn(12, 3, 5, 5) + seed}, torch.device(device))
            engine.backward(batch)
            loss(plain, batch).backward()
            assert_close(local_gradients(model), local_gradients(plain), 1e-4)
            torch.testing.assert_close(dict(model.named_buffers()), dict(plain.named_buffers()))
            schedules.append(engine.schedule)
    return schedules


def local_gradients(model):
    return [gradient.to_local() if hasattr(gradient, "to_local") else gradient for gradient in gradients(model)]


def skips(schedules):
    return [schedule.computed < 0.9 for schedule in schedules]


@pytest.mark.parametrize("options", [{}, {"budget": "4MiB"}, {"audit": 1}], ids=str)
@pytest.mark.parametrize("scores", [in_tower, in_checkpointed_tower, after_pooling, on_first_token])
def test_the_padding_is_skipped_beside_it(scores, options):
    assert skips(train(scores, **options)) == [True] * 3


@pytest.mark.parametrize(
    ("scores", "cause"),
    [
        (over_tokens, "the statistics of a BatchNorm include the padding"),
        (over_flattened_tokens, "the statistics of a BatchNorm include the padding"),
        (over_shifted_tokens, "needs activations that would be skipped"),
        (only_for_its_statistics, "the buffers to differ"),
    ],
)
def test_statistics_of_the_padding_are_the_plain_loops(scores, cause):
    schedules = train(scores)
    assert skips(schedules) == [False] * 3
    assert cause in schedules[0].reason


def test_a_batch_that_is_repeated_updates_the_statistics_once():
    def sometimes_with_padding(model, batch):
        weight = (batch["images"].mean() > 1.5).float()
        return in_tower(model, batch) + weight * logits(model.text, batch).mean(1)

    assert skips(train(sometimes_with_padding)) == [True, True, False]


@on_cuda
def test_a_gpu_skips_beside_it_too():
    with as_large_model():
        assert skips(train(after_pooling, device="cuda")) == [True] * 3


def with_ddp(model):
    return nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)


def skips_on_rank(rank, size, wrap):
    schedule_as_large()
    return skips(train(in_tower, wrap, range(rank, rank + 3)))


def with_fsdp(model):
    fully_shard(model)
    return model


@pytest.mark.distributed
def test_two_ranks_skip_beside_it_too():
    assert run_all(skips_on_rank, 2, [(with_ddp,), (with_fsdp,)]) == [([True] * 3,) * 2] * 2
