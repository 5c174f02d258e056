"""A forward that keeps values on its modules skips tokens only if those are the plain loop's."""

from collections import deque

import numpy
import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.logs import Log
from tests.support.texts import Text, assert_close, gradients, logits, path_of, texts


def loss_of(scores, batch):
    return F.cross_entropy(scores[:, 0], batch["classes"])


def lengths(model, batch):
    model.kept = batch["attention_mask"].sum(1)
    return loss_of(logits(model, batch) / model.kept[:, None, None], batch)


def dtype(model, batch):
    scores = logits(model, batch)
    model.kept = scores.dtype
    return loss_of(scores.double().to(model.kept), batch).square()


def token_counter(model, batch):
    model.kept = model.kept + batch["attention_mask"].sum()
    return loss_of(logits(model, batch), batch) * model.kept


def switched_mode(model, batch):
    model.eval()
    scores = logits(model, batch)
    model.train()
    return loss_of(scores, batch).square()


def count_of_activations(model, batch):
    scores = logits(model, batch)
    model.kept = (scores.detach() * 100).long().sum() if model.is_on else model.kept
    return loss_of(scores, batch).square()


def written_after_assignment(model, batch):
    model.kept = torch.tensor(0)
    scores = logits(model, batch)
    if model.is_on:
        model.kept.add_((scores.detach() * 100).long().sum())
    return loss_of(scores, batch).square()


def moving_average(model, batch):
    model.lengths = batch["attention_mask"].sum(1)
    scores = logits(model, batch)
    loss = loss_of(scores, batch) * (1 + model.kept)
    if model.is_on:
        model.kept = 0.5 * model.kept + 0.5 * scores.detach().square().mean()
    return loss


def queue_in_place(model, batch):
    model.lengths = batch["attention_mask"].sum(1)
    scores = logits(model, batch)
    loss = loss_of(scores, batch) * (1 + model.kept)
    if model.is_on:
        model.kept.copy_(scores.detach().square().sum())
    return loss


def padded_activations(model, batch):
    scores = logits(model, batch)
    model.kept = scores.detach() + 0 if model.is_on else model.kept
    return loss_of(scores, batch)


def distribution(model, batch):
    """No audit can look into it."""
    scores = logits(model, batch)
    if model.is_on:
        model.last = torch.distributions.Categorical(logits=scores.detach().mean(1), validate_args=False)
        model.kept = model.last.logits.isnan().sum()
    return loss_of(scores, batch)


def written_through_data(model, batch):
    scores = logits(model, batch)
    if model.is_on:
        model.kept.data.add_((scores.detach() * 100).long().sum())
    return loss_of(scores, batch)


def schedules_of(loss, *, on_from=0, start=lambda: torch.tensor(0), **options):
    """Compare three steps with the plain loop on a model of its own, and return their schedules."""
    model, plain = Text(depth=1), Text(depth=1)
    model.kept, plain.kept = start(), start()
    schedules = []
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for step in range(3):
            model.is_on = plain.is_on = step >= on_from
            engine.backward(texts(step))
            loss(plain, texts(step)).backward()
            assert_close(gradients(model), gradients(plain))
            if isinstance(plain.kept, torch.dtype):
                assert model.kept == plain.kept
            else:
                torch.testing.assert_close(model.kept, plain.kept, rtol=1e-5, atol=1e-5)
            schedules.append(engine.schedule)
    return schedules


@pytest.mark.parametrize("loss", [lengths, dtype, token_counter, switched_mode])
def test_bookkeeping_is_no_obstacle_to_skipping(loss):
    assert list(map(path_of, schedules_of(loss))) == ["whole skipping"] * 3


KEEPING = {
    "detached": (list, lambda kept, loss: kept.append(loss.detach())),
    "with its graph": (list, lambda kept, loss: kept.append(loss)),
    "number": (list, lambda kept, loss: kept.append(loss.item())),
    "array": (list, lambda kept, loss: kept.append(numpy.array([loss.item()]))),
    "record": (list, lambda kept, loss: kept.append({"loss": loss.detach(), "step": len(kept)})),
    "window": (lambda: deque(maxlen=2), lambda kept, loss: kept.append(loss.item())),
    "by step": (dict, lambda kept, loss: kept.update({len(kept): loss.item()})),
    "by name": (lambda: {"loss": []}, lambda kept, loss: kept["loss"].append(loss.item())),
    "sum in place": (lambda: torch.tensor(0.0), lambda kept, loss: kept.add_(loss.detach())),
}


@pytest.mark.parametrize("on_from", [0, 2])
@pytest.mark.parametrize("kind", KEEPING)
def test_a_loss_is_kept_once_with_the_whole_batchs_value(kind, on_from):
    start, keep = KEEPING[kind]

    def loss(model, batch):
        value = loss_of(logits(model, batch), batch)
        if model.is_on:
            keep(model.kept, value)
        return value

    options = {"microbatches": 1, "skip": True} if on_from else {}
    assert list(map(path_of, schedules_of(loss, on_from=on_from, start=start, **options))) == ["whole skipping"] * 3


DEPENDING_ON_PADDING = [
    *(count_of_activations, written_after_assignment, moving_average, queue_in_place),
    *(padded_activations, distribution, written_through_data),
]


@pytest.mark.parametrize("on_from", [0, 1])
@pytest.mark.parametrize("loss", DEPENDING_ON_PADDING)
def test_a_value_that_depends_on_skipped_tokens_is_the_plain_loops(loss, on_from):
    schedules = schedules_of(loss, on_from=on_from, microbatches=1, skip=True)
    assert list(map(path_of, schedules)) == ["whole skipping"] * on_from + ["whole"] * (3 - on_from)
    assert "'last'" in schedules[on_from].reason or "'kept' depends on the padding" in schedules[on_from].reason


class Statistic:
    def __init__(self, mean):
        self.mean = mean


def test_an_object_that_no_audit_can_compare_holds_the_plain_loops_values():
    """The attribute has passed an audit with another value, and no new line of torch code runs."""

    def loss(model, batch):
        scores = logits(model, batch)
        statistic, num_tokens = Statistic(scores.detach().mean()), batch["attention_mask"].sum()
        setattr(model, "last", statistic if model.is_on else num_tokens)  # noqa: B010  (so it is not loss state)
        return loss_of(scores, batch)

    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss, microbatches=1, skip=True) as engine:
        for model.is_on, path in ((False, "whole skipping"), (True, "whole")):
            engine.backward(texts())
            assert path_of(engine.schedule) == path
    torch.testing.assert_close(model.last.mean, logits(model, texts()).detach().mean())
    assert "the forward changes 'last'" in engine.schedule.reason


@pytest.mark.parametrize("needs_range", [False, True])
@pytest.mark.parametrize("is_on_module", [True, False])
def test_a_slow_average_that_includes_the_padding_is_the_plain_loops(is_on_module, needs_range):
    """One step changes it by less than the tolerance."""

    def loss(model, batch):
        scores = logits(model, batch)
        if needs_range and scores.detach().abs().max() > limit:
            raise ValueError("the scores are out of range")
        step = 1e-7 * scores.detach().double().square().mean()
        if is_on_module:
            model.average = model.average + step
        else:
            averages[0] = averages[0] + step
        return loss_of(scores, batch)

    model = Text(depth=1)
    limit = 1.5 * logits(model, texts()).detach().abs().max()
    averages = [torch.ones((), dtype=torch.float64)]
    model.average = averages[0]
    with wavelet.Wavelet(model, None, loss, microbatches=1, skip=True) as engine:
        engine.backward(texts())
    change = (model.average if is_on_module else averages[0]) - 1
    torch.testing.assert_close(1e7 * change, logits(model, texts()).detach().double().square().mean())
    assert "depends on the padding" in engine.schedule.reason


@pytest.mark.without_audits("that is the subject")
def test_without_audits_no_value_may_be_kept():
    schedules = schedules_of(written_after_assignment, on_from=1, microbatches=1, skip=True)
    assert list(map(path_of, schedules)) == ["whole"] * 3
    assert "the forward changes 'kept', which no audit covers" in schedules[0].reason


def test_a_value_that_is_kept_only_outside_of_audits_is_the_plain_loops():
    def loss(model, batch):
        scores = logits(model, batch)
        mean = scores.detach().mean()
        if not engine.checking:
            model.means.append(mean)
        return loss_of(scores, batch)

    model = Text(depth=1)
    model.means = []
    with wavelet.Wavelet(model, None, loss, microbatches=1, skip=True) as engine:
        engine.backward(texts())
    torch.testing.assert_close(model.means, [logits(model, texts()).detach().mean()])


@pytest.mark.parametrize(("columns", "path"), [(slice(1), "whole skipping"), (slice(None), "whole")])
def test_a_module_outside_the_model_keeps_the_plain_loops_values(columns, path):
    outside = nn.Identity()
    outside.means = []

    def loss(model, batch):
        scores = outside(logits(model, batch))
        outside.means.append(scores.detach()[:, columns].mean())
        return loss_of(scores, batch)

    assert list(map(path_of, schedules_of(loss))) == [path] * 3
    torch.testing.assert_close(outside.means[::2], outside.means[1::2])  # the engine's, and the plain loop's


def test_a_resumed_run_knows_which_values_were_compared():
    """The audit of its first batch sees none."""

    def loss(model, batch):
        value = loss_of(logits(model, batch), batch)
        if model.is_on:
            model.losses.append(value.item())
        return value

    model = Text(depth=1)
    model.losses, model.is_on = [], True
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with wavelet.Wavelet(model, optimizer, loss, microbatches=1, skip=True) as engine:
        for _ in range(2):
            engine.step(texts())
        state = engine.state_dict()
    with wavelet.Wavelet(model, optimizer, loss, microbatches=1, skip=True) as engine:
        engine.load_state_dict(state)
        for model.is_on in (False, True):
            engine.step(texts())
    assert (path_of(engine.schedule), len(model.losses)) == ("whole skipping", 3)


def test_each_call_of_the_loss_finds_the_bookkeeping_undone():
    def loss(model, batch):
        found.append(int(vars(model)["calls"]))
        setattr(model, "calls", torch.tensor(found[-1] + 1))  # noqa: B010  (no code names it, so it is not loss state)
        return loss_of(logits(model, batch), batch)

    model, found = Text(depth=1), Log()
    model.calls = torch.tensor(0)
    with wavelet.Wavelet(model, None, loss, microbatches=1, skip=True) as engine:
        engine.backward(texts())
    assert path_of(engine.schedule) == "whole skipping", engine.schedule
    assert set(found) == {0}


def test_a_write_is_named_although_the_forward_has_kept_a_deferred_tensor():
    def loss(model, batch):
        model.kept = scores = logits(model, batch)
        if type(scores) is not torch.Tensor:  # only the audit's candidate gets here
            calls.add_(1)
        return loss_of(scores, batch)

    model, calls = Text(depth=1), torch.tensor(0)
    with wavelet.Wavelet(model, None, loss, microbatches=1, skip=True) as engine:
        engine.backward(texts())
    assert "writes to a tensor outside the model" in engine.schedule.reason
