"""The line that a schedule prints."""

import pytest
import torch
import torch.nn.functional as F

import wavelet
from tests.compat.decisions import contrastive, engine_of
from tests.support.texts import Text, next_token, texts
from wavelet.testing import as_large_model
from wavelet.waves.schedules.schedule import Audit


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


def test_a_loss_that_wraps_the_forward_is_told_so():
    def wrapping(model, batch):  # as MatryoshkaLoss of sentence-transformers does
        original = model.forward
        model.forward = lambda *inputs: original(*inputs) / 2
        try:
            return next_token(model, batch)
        finally:
            model.forward = original

    assert "the loss function replaces the model's method 'forward'" in str(schedule_of(wrapping, texts()))

    model = Text()
    with wavelet.Wavelet(model, None, wrapping) as engine:
        engine.backward(texts())
        assert "if the loss puts it back, later batches are not affected" in str(engine.schedule)
        engine.backward(texts(1))
        assert engine.schedule.computed < 1
        assert "replaces" not in str(engine.schedule)


def test_a_cause_that_also_stops_the_kernels_is_printed_once():
    cause = "the loss function runs a backward of its own"
    notes = [
        f"fast {name} is off because the batch could not be audited, as {cause}" for name in ("attention", "dropout")
    ]
    line = str(wavelet.Schedule("serial", reason="; ".join([cause, *notes])))
    assert line.endswith(f"): {cause}, so the faster kernels could not be audited either")
    assert all(note in str(wavelet.Schedule("serial", reason="; ".join(["a hook", *notes]))) for note in notes)


@pytest.mark.parametrize(("batches", "is_printed"), [(1, True), (4, False)])
def test_whole_batches_that_the_options_ask_for_are_no_obstacle_once_they_overlap(batches, is_printed):
    reason = schedule_of(next_token, texts(), microbatches=1).reason
    assert ("options" in str(wavelet.Schedule("tick-tock", reason=reason, batches=batches))) == is_printed


def with_a_batch_norm_layer(model, batch):
    return next_token(model, batch) + model.norm_of_ids(batch["ids"].float().mean(1, keepdim=True)).sum()


def with_running_statistics(model, batch):
    ids = batch["ids"].float().view(-1, 1)
    F.batch_norm(ids, model.norm_of_ids.running_mean, model.norm_of_ids.running_var, training=True)
    return next_token(model, batch)


@pytest.mark.parametrize(
    ("loss", "finding"),
    [(with_a_batch_norm_layer, "BatchNorm in 'norm_of_ids'"), (with_running_statistics, "the forward updates running")],
)
def test_batch_statistics_are_printed_with_what_they_prevent(loss, finding):
    model = Text()
    model.norm_of_ids = torch.nn.BatchNorm1d(1).train(loss is with_a_batch_norm_layer)
    assert f"splitting would change the training, since {finding}" in str(schedule_of(loss, texts(), model))


def test_batch_statistics_prevent_nothing_where_the_user_has_forced_the_split():
    model = Text()
    model.norm_of_ids = torch.nn.BatchNorm1d(1)
    with pytest.warns(wavelet.ScheduleWarning):
        line = str(schedule_of(with_a_batch_norm_layer, texts(), model, microbatches=2))
    assert "although BatchNorm in" in line
    assert "would change" not in line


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
