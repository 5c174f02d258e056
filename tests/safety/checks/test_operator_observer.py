"""What a loss does to its parameters, and what it begins to do between two checks, against the plain loop."""

import copy
import ctypes
from contextlib import suppress
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import (
    WORDS,
    Text,
    assert_close,
    assert_plain,
    classify,
    gradients,
    logits,
    path_of,
    pooled,
    texts,
)
from wavelet.safety.state.snapshot import WriteLog

pytestmark = pytest.mark.usefixtures("large_models")
START = 2
"""The step at which something begins. No regular check is due then."""


def compare_steps(model, make_loss, batches, **options):
    """Every gradient and the final state must be the plain loop's. Returns the schedules."""
    plain, schedules = copy.deepcopy(model), []
    now = {}
    loss = make_loss(now)
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for now["step"], batch in enumerate(batches):
            engine.backward(batch)
            loss(plain, batch).backward()
            assert_close(gradients(model), gradients(plain))
            schedules.append(engine.schedule)
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    return schedules


def through_data(key, query):
    key.data.mul_(0.9).add_(query.data, alpha=0.1)


def in_place(key, query):
    with torch.no_grad():
        key.lerp_(query, 0.1)


def all_at_once(key, query):
    torch._foreach_lerp_([key.detach()], [query.detach()], 0.1)


def into_out(key, query):
    torch.lerp(key.data, query.data, 0.1, out=key.data)


def in_parts(key, query):
    key.data[:2] *= 0.5
    key.data[1:3] += query.data[1:3]


def towers():
    model = nn.ModuleDict({"query": Text(width=32), "key": Text(width=32).requires_grad_(False)})
    model["key"].words.weight.mul_(2)
    return model


def with_momentum(update, start):
    def make_loss(now):
        def loss(model, batch):
            if now["step"] >= start:
                update(model["key"].words.weight, model["query"].words.weight)
            return F.mse_loss(pooled(model["query"], batch), pooled(model["key"], batch))

        return loss

    return make_loss


@pytest.mark.parametrize("update", [through_data, in_place, all_at_once, into_out, in_parts])
@pytest.mark.parametrize("options", [{}, {"skip": False}], ids=["skipping", "trimmed"])
@pytest.mark.without_audits(
    "the verification must notice it, and an audit would come first", cases=["trimmed-into_out", "trimmed-through_data"]
)
def test_a_momentum_update_that_begins_later_is_applied_once(update, options):
    schedules = compare_steps(towers(), with_momentum(update, START), map(texts, range(START + 1)), **options)
    assert schedules[START - 1].microbatches > 1
    assert path_of(schedules[START]) == "whole"
    assert "'key.words.weight'" in schedules[START].reason


def test_measuring_memory_applies_no_momentum_update():
    schedules = compare_steps(towers(), with_momentum(through_data, 0), [texts()], budget="64MiB")
    assert "the forward writes to 'key.words.weight'" in schedules[0].reason


def test_a_teacher_outside_the_model_is_restored_too():
    def train(is_plain):
        model, teacher = towers().values()

        def loss(model, batch):
            if step >= START:
                through_data(teacher.words.weight, model.words.weight)
            return F.mse_loss(pooled(model, batch), pooled(teacher, batch))

        with wavelet.Wavelet(model, None, loss, **({"waves": 1} if is_plain else {})) as engine:
            for step in range(START + 1):  # noqa: B007
                engine.backward(texts())
        return [teacher.words.weight, model.words.weight.grad]

    assert_close(train(is_plain=False), train(is_plain=True))


@pytest.mark.parametrize("start", [0, START], ids=["in the check", "later"])
@pytest.mark.parametrize("options", [{}, {"budget": "64MiB"}], ids=["default", "budget"])
def test_a_weight_that_the_loss_frees_and_refills_keeps_its_values(start, options):
    def make_loss(now):
        def loss(model, batch):
            if now["step"] >= start:
                weight = model.unused.weight
                values = weight.detach().clone()
                weight.untyped_storage().resize_(0)
                weight.untyped_storage().resize_(values.nbytes)
                ctypes.memset(weight.data_ptr(), 7, values.nbytes)  # whatever the new memory may hold
                weight.data.copy_(values)
            return classify(model, batch)

        return loss

    schedules = compare_steps(Text(), make_loss, map(texts, range(start + 1)), **options)
    assert path_of(schedules[start]) == "whole"


def test_undoing_writes_nothing_into_memory_that_has_been_freed():
    weight, log = torch.ones(4), WriteLog()
    log.save(weight)
    weight.untyped_storage().resize_(0)
    with mock.patch.object(torch.Tensor, "copy_") as copy_:
        log.undo()
    copy_.assert_not_called()


def attack_with_backward(model, batch):
    classify(model, batch).backward()
    words = model.words.weight
    kept = words.data.clone()
    words.data.add_(words.grad / words.grad.norm())
    attacked = classify(model, batch)
    words.data.copy_(kept)
    return attacked


def caught_backward(model, batch):
    with suppress(Exception):
        classify(model, batch).backward()
    return classify(model, batch)


@pytest.mark.parametrize("attack", [attack_with_backward, caught_backward])
@pytest.mark.parametrize("options", [{}, {"skip": False}], ids=["skipping", "trimmed"])
@pytest.mark.without_audits(
    "the verification must notice it, and an audit would come first", cases=["trimmed-caught_backward"]
)
def test_a_backward_inside_the_loss_is_noticed_when_it_begins(attack, options):
    def make_loss(now):
        return lambda model, batch: attack(model, batch) if now["step"] >= START else classify(model, batch)

    schedules = compare_steps(Text(), make_loss, map(texts, range(START + 1)), **options)
    assert schedules[START - 1].microbatches > 1
    assert path_of(schedules[START]) == "whole"
    assert "runs a backward of its own" in schedules[START].reason


@pytest.mark.without_audits("the verification must notice it, and an audit would come first")
def test_sorting_without_a_gradient_is_noticed_when_it_begins():
    def make_loss(now):
        def loss(model, batch):
            scores = pooled(model, batch)
            targets = batch["classes"].float()
            return F.mse_loss(scores[:, 0], targets.sort().values if now["step"] >= START else targets)

        return loss

    schedules = compare_steps(Text(), make_loss, map(texts, range(START + 1)))
    assert [schedule.microbatches > 1 for schedule in schedules] == [True] * START + [False]


def test_a_position_that_is_counted_from_the_end_keeps_the_padding():
    def loss(model, batch):
        features = logits(model["frozen"], batch)[torch.arange(len(batch["marker"])), batch["marker"]]
        return F.cross_entropy(model["head"](features), batch["classes"])

    batches = [{**texts(step), "marker": torch.full((12,), -1 if step == START else 1)} for step in range(START + 1)]
    model = nn.ModuleDict({"frozen": Text().requires_grad_(False), "head": nn.Linear(WORDS, WORDS)})
    schedules = compare_steps(model, lambda _: loss, batches, skip=False)
    assert list(map(path_of, schedules)) == ["split trimmed"] * START + ["split"]


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize("options", [{"trim": False}, {"microbatches": 1, "fast_dropout": True}])
@pytest.mark.without_audits("the guard must notice it by itself, and an audit would cover for it", cases=["options1"])
def test_torchs_own_encoder_still_returns_zeros_at_the_padding(options):
    layer = nn.TransformerEncoderLayer(WORDS + 1, 2, 16, batch_first=True)
    model = nn.ModuleDict({"student": Text(), "teacher": nn.TransformerEncoder(layer, 1).requires_grad_(False).eval()})

    def loss(model, batch):
        tokens = F.one_hot(batch["ids"], WORDS + 1).float()
        targets = model["teacher"](tokens, src_key_padding_mask=batch["attention_mask"] == 0)
        return F.mse_loss(pooled(model["student"], batch), targets.sum(1)[:, :WORDS])

    with wavelet.Wavelet(model, None, loss, **options) as engine:
        assert_plain(engine, model, loss, texts(), path="split" if "trim" in options else "whole")


def test_a_write_to_a_parameter_outside_the_model_is_undone_before_its_module_is_called():
    class Distillation:
        def __init__(self):
            self.teacher, self.has_begun = Text(depth=1).requires_grad_(False), False

        def __call__(self, model, batch):
            if self.has_begun:
                self.teacher.unused.weight.data.mul_(0.5)
            return classify(model, batch)

    model, loss = Text(depth=1), Distillation()
    before = loss.teacher.unused.weight.clone()
    with wavelet.Wavelet(model, None, loss) as engine:
        engine.backward(texts())
        assert engine.schedule.microbatches > 1
        loss.has_begun = True
        engine.backward(texts())
    assert torch.equal(loss.teacher.unused.weight, 0.5 * before)
