"""The line that a schedule prints."""

import pytest
import torch

import wavelet
from tests.compat.decisions import contrastive, engine_of
from tests.support.texts import Text, next_token, texts
from wavelet.testing import as_large_model


def schedule_of(loss, batch, model=None, **options):
    model = model or Text()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with as_large_model(), wavelet.Wavelet(model, optimizer, loss, **options) as engine:
        engine.step(batch)
        engine.drain()
        return engine.schedule


def padding_of(batch):
    return 1 - batch["attention_mask"].float().mean().item()


def popping_labels(model, batch):
    labels = batch.pop("labels")
    return next_token(model, {**batch, "labels": labels})


@pytest.mark.parametrize("loss", [next_token, popping_labels])
def test_trimming_counts_as_saved_work(loss):
    batch = texts(size=4, padding="fixed")
    schedule = schedule_of(loss, batch, microbatches=4, waves=1, skip=False)
    assert schedule.computed == 1
    saved = f"{padding_of(batch):.0%} less work on tokens"
    assert str(schedule) == f"{saved} (4 microbatches, 1 wave): skipping is turned off"


@pytest.mark.parametrize(
    ("fields", "line"),
    [
        ({"reason": "a hook"}, "no work saved (whole batches, 1 wave): a hook"),
        ({"computed": 0.47}, "53% less work on tokens (whole batches, 1 wave)"),
        ({"rewritten": ("fused GELU",), "reason": "a hook"}, "faster kernels (whole batches, 1 wave): a hook"),
        ({"name": "tick-tock", "waves": 2, "batches": 4}, "tick-tock over 4 batches (whole batches, 2 waves)"),
    ],
    ids=["nothing", "tokens", "kernels", "overlap"],
)
def test_the_result_comes_first(fields, line):
    assert str(wavelet.Schedule(**{"name": "serial", **fields})) == line


def with_a_batch_norm_layer(model, batch):
    return next_token(model, batch) + model.norm_of_ids(batch["ids"].float().mean(1, keepdim=True)).sum()


def test_what_prevents_a_request_is_printed():
    model = Text()
    model.norm_of_ids = torch.nn.BatchNorm1d(1)
    assert "BatchNorm in 'norm_of_ids'" in str(
        schedule_of(with_a_batch_norm_layer, texts(), model, microbatches="auto")
    )
    assert "couples its samples" in str(schedule_of(contrastive, texts(), microbatches="auto"))


def test_a_difference_that_the_user_has_forced_is_shown():
    with pytest.warns(wavelet.ScheduleWarning):
        assert "although the loss couples" in str(schedule_of(contrastive, texts(), microbatches=2))


def test_splitting_does_not_hide_any_of_the_saving():
    batch = texts(padding="fixed")
    whole, split = (schedule_of(next_token, batch, microbatches=count, skip=True) for count in (1, 2))
    assert split.computed < 1
    assert split.saved == pytest.approx(whole.saved)


def test_trimming_counts_under_an_asynchronous_rule():
    batch = texts(padding="fixed")
    assert 0 < schedule_of(next_token, batch, update="predicted", microbatches=2, skip=False).saved <= padding_of(batch)


def test_trimming_counts_inside_modules():
    batch = texts(size=32, padding="fixed")
    with engine_of("inside modules") as engine:
        engine.step(batch)
    assert engine.schedule.name == "inside modules"
    assert engine.schedule.kept < 1
    assert engine.schedule.saved == pytest.approx(1 - engine.schedule.kept)
    assert engine.schedule.saved <= padding_of(batch)


def test_a_zero_gradient_is_named_once():
    schedule = schedule_of(lambda model, batch: 0 * next_token(model, batch), texts(), microbatches="auto")
    assert schedule.reason.count("are zero") == 1
