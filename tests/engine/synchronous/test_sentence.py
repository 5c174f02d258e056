"""The line that a schedule prints."""

import pytest
import torch

import wavelet
from tests.compat.decisions import contrastive, engine_of
from tests.support.texts import Text, next_token, texts
from wavelet.testing import as_large_model
from wavelet.waves.schedules.schedule import Audit


def schedule_of(loss, batch, **options):
    model = Text()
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
    schedule = schedule_of(loss, batch, microbatches=4, waves=1)
    assert schedule.computed == 1
    saved = f"{padding_of(batch):.0%} less work on tokens"
    assert str(schedule) == f"{saved} (4 microbatches, 1 wave)"


@pytest.mark.parametrize(
    ("fields", "line"),
    [
        ({}, "no work saved (whole batches, 1 wave): this batch should be fastest without splitting"),
        ({"computed": 0.47, "audit": Audit(1, 4e-7)}, "53% less work on tokens (whole batches, 1 wave)"),
        ({"rewritten": ("fused GELU",), "reason": "a\nhook"}, "faster kernels (whole batches, 1 wave): a hook"),
        ({"name": "tick-tock", "waves": 2, "batches": 4}, "tick-tock over 4 batches (whole batches, 2 waves)"),
    ],
    ids=["nothing", "tokens", "kernels", "overlap"],
)
def test_the_result_comes_first(fields, line):
    assert str(wavelet.Schedule(**{"name": "serial", "reason": "microbatches would not be faster", **fields})) == line


@pytest.mark.parametrize(("batches", "is_printed"), [(1, True), (4, False)])
def test_whole_batches_that_the_options_ask_for_are_no_obstacle_once_they_overlap(batches, is_printed):
    reason = schedule_of(next_token, texts(), microbatches=1).reason
    assert ("options" in str(wavelet.Schedule("tick-tock", reason=reason, batches=batches))) == is_printed


@pytest.mark.parametrize(("microbatches", "is_printed"), [(1, True), (2, False)])
def test_batch_norm_is_said_to_keep_batches_whole_only_if_they_are(microbatches, is_printed):
    reason = "BatchNorm in '1' uses the statistics of the whole batch"
    line = str(wavelet.Schedule("serial", microbatches, reason=reason))
    assert line.endswith(reason)
    assert ("stay whole because" in line) == is_printed


def test_splitting_does_not_hide_any_of_the_saving():
    batch = texts(padding="fixed")
    whole, split = (schedule_of(next_token, batch, microbatches=count, skip=True) for count in (1, 2))
    assert whole.computed < split.computed < 1
    assert split.saved == pytest.approx(whole.saved)


def test_trimming_counts_under_an_asynchronous_rule():
    batch = texts(padding="fixed")
    assert 0 < schedule_of(next_token, batch, update="predicted", microbatches=2).saved <= padding_of(batch)


def test_trimming_counts_inside_modules():
    batch = texts(size=32, padding="fixed")
    with engine_of("inside modules") as engine:
        engine.step(batch)
    assert engine.schedule.name == "inside modules"
    assert engine.schedule.kept < 1
    assert engine.schedule.saved == pytest.approx(padding_of(batch))


@pytest.mark.parametrize(("loss", "padding"), [(contrastive, "right"), (next_token, "left")])
def test_a_difference_that_was_avoided_does_not_read_as_an_error(loss, padding):
    schedule = schedule_of(loss, texts(padding=padding))
    assert "differs" in schedule.reason
    assert "differs" not in str(schedule)
    assert "would change the" in str(schedule)


def test_a_difference_that_the_user_has_forced_is_shown():
    with pytest.warns(wavelet.ScheduleWarning):
        assert "differs" in str(schedule_of(contrastive, texts(), microbatches=2))


def test_a_zero_gradient_is_named_once():
    schedule = schedule_of(lambda model, batch: 0 * next_token(model, batch), texts())
    assert schedule.reason.count("is zero") == 1
