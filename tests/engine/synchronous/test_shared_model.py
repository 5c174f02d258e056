"""What can go wrong when waves share the user's own model: each case is right, or runs whole or serially."""

import logging

import pytest
import torch
from torch.nn import functional as F

import wavelet
from tests.support import models
from tests.support.texts import WORDS, Text, assert_close, assert_plain, classify, gradients, next_token, pooled, texts
from wavelet.devices import allocator


def clamp(model):
    model.words.weight.register_hook(lambda gradient: gradient.clamp(-0.01, 0.01))


def count_in_buffer(model):
    model.register_buffer("calls", torch.ones(()))
    model.register_forward_hook(lambda module, _, output: output * module.calls.add_(1))


def renormalize(model):
    model.words.max_norm = 0.5


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (clamp, "gradient hook"),
        (count_in_buffer, "changes 'calls'"),
        (renormalize, "changes a parameter"),
    ],
)
def test_the_batch_stays_whole_and_the_check_leaves_no_trace(change, reason):
    plain = Text(dropout=0.1)
    change(plain)
    for seed in range(3):
        classify(plain, texts(seed)).backward()
    model = Text(dropout=0.1)
    change(model)
    with wavelet.Wavelet(model, None, classify, microbatches="auto", fast_dropout=False) as engine:
        for seed in range(3):
            engine.backward(texts(seed))
    assert reason in engine.schedule.reason
    assert_close(gradients(model), gradients(plain))


@pytest.mark.parametrize("reentrant", [False, True])
def test_checkpointing_replays_its_dropout(reentrant):
    found = []
    for each in (None, reentrant):
        model = Text(dropout=0.3, reentrant=each)
        with wavelet.Wavelet(model, None, next_token, microbatches=4) as engine:
            engine.backward(texts())
        found.append(gradients(model))
    assert engine.schedule.trimmed
    assert_close(*found)


def test_a_number_of_microbatches_splits_in_spite_of_batch_norm():
    model, plain, (batch,) = models.mlp(dropout=0.0), models.mlp(dropout=0.0), models.batches(1)
    for third in zip(*(each.chunk(3) for each in batch), strict=True):
        (models.loss(plain, third) / 3).backward()
    with wavelet.Wavelet(model, None, models.loss, microbatches=3) as engine, pytest.warns(match="BatchNorm"):
        engine.backward(batch)
    assert_close(gradients(model), gradients(plain))


def test_tensors_outside_the_model_and_earlier_gradients_are_added_to():
    model, temperature = Text(), torch.tensor(2.0, requires_grad=True)

    def loss(model, batch):
        return F.cross_entropy(pooled(model, batch) / temperature, batch["classes"], weight=torch.linspace(1, 3, WORDS))

    with wavelet.Wavelet(model, None, loss, microbatches="auto") as engine:
        for seed in range(2):
            engine.backward(texts(seed), scale=0.5)
    found, temperature.grad = [temperature.grad, *gradients(model)], None
    (sum(loss(model, texts(seed)) for seed in range(2)) / 2).backward()
    assert_close(found, [temperature.grad, *gradients(model)])
    assert engine.schedule.name == "tick-tock"


@pytest.mark.parametrize("outside", [False, True])
def test_autocast(outside):
    model = Text()
    with wavelet.Wavelet(
        model, None, next_token, microbatches="auto", autocast=None if outside else torch.bfloat16
    ) as engine:
        with torch.autocast("cpu", enabled=outside):
            engine.backward(texts())
    found = gradients(model)
    with torch.autocast("cpu"):
        loss = next_token(model, texts())
    loss.backward()
    assert_close(found, gradients(model), 2e-2)
    assert engine.schedule.name == "tick-tock"


def test_lbfgs_is_given_its_closure():
    plain, model = Text().double(), Text().double()
    optimizer = torch.optim.LBFGS(plain.parameters(), max_iter=3)

    def closure():
        optimizer.zero_grad()
        loss = next_token(plain, texts())
        loss.backward()
        return loss.detach()

    with wavelet.Wavelet(model, torch.optim.LBFGS(model.parameters(), max_iter=3), next_token) as engine:
        assert engine.step(texts()).loss == pytest.approx(optimizer.step(closure).item())
    assert_close(list(model.parameters()), list(plain.parameters()))


def test_an_unknown_device_runs_serially():
    model = Text()
    with (
        wavelet.Wavelet(model, None, next_token, microbatches="auto", skip=False) as engine,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr(engine.runtime._model, "device", torch.device("xpu"))
        patch.setattr("wavelet.engine.runner.loss.move", lambda batch, device: batch)
        assert_plain(engine, model, next_token, texts(), path="whole")
    assert (engine.schedule.name, engine.schedule.microbatches) == ("serial", 1)


def test_between_calls_the_model_and_torch_are_untouched(caplog):
    model, pool = Text(), allocator.pool_in_use()
    before = [set(vars(each)) for each in model.modules()]
    with caplog.at_level(logging.INFO, "wavelet"), wavelet.Wavelet(model, None, next_token, budget="1.5x") as engine:
        for _ in range(2):
            engine.backward(texts())
        assert [set(vars(each)) for each in model.modules()] == before
        assert not any(each._backward_hooks or each._post_accumulate_grad_hooks for each in model.parameters())
        assert torch.get_num_threads() == 2
    assert allocator.pool_in_use() <= pool
    assert caplog.messages == [str(engine.schedule)]


def test_a_forward_that_freezes_the_model_for_a_while_waits_for_the_backward():
    def loss(model, batch):
        reference = pooled(model.requires_grad_(False), batch)
        return F.mse_loss(pooled(model.requires_grad_(True), batch), reference.tanh())

    model = Text()
    with wavelet.Wavelet(model, None, loss, microbatches="auto") as engine:
        assert_plain(engine, model, loss, texts(), path="split skipping")
    assert engine.schedule.name == "tick-tock"
