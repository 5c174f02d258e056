"""The check of independence: what it refuses, what it leaves as it was, and when it runs."""

from functools import partial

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
    masked_mean,
    next_token,
    pooled,
    texts,
)

from .engines import run_all, splitting


def coupled(model, batch, strength):
    """The same graph for any strength, and a mean over samples, so that only values can show the coupling."""
    scores = pooled(model, batch)
    return F.cross_entropy(scores - strength * scores.detach().mean(0), batch["classes"])


def coupled_in_the_gradient(model, batch):
    scores = pooled(model, batch)
    return F.cross_entropy(scores + (scores - scores.detach()) * scores.detach().mean(0), batch["classes"])


def coupled_in_the_value(model, batch):
    return classify(model, batch) + batch["classes"].float().var(correction=0)


def with_mixup(model, batch):
    scores = pooled(model, batch)
    return F.cross_entropy(scores + 0.3 * scores[torch.randperm(len(scores))], batch["classes"])


def with_a_backward_of_its_own(model, batch):
    model.unused.bias.sum().backward()
    return classify(model, batch)


def with_a_running_mean(model, batch):
    model.mean.lerp_(pooled(model, batch).detach().mean(), 0.1)
    return classify(model, batch)


def writing_to_a_parameter(model, batch):
    with torch.no_grad():
        model.unused.bias.mul_(0.9)
    return classify(model, batch)


def needing_all_samples(model, batch):
    return F.cross_entropy(pooled(model, batch).view(12, -1), batch["classes"].view(12))


REFUSED = {
    "gradient": (coupled_in_the_gradient, "couples its samples"),
    "value": (coupled_in_the_value, "couples its samples"),
    "faint": (partial(coupled, strength=0.01), "couples its samples"),
    "mixup": (with_mixup, "couples its samples"),
    "own backward": (with_a_backward_of_its_own, "runs a backward of its own"),
    "buffer": (with_a_running_mean, "the forward changes 'mean'"),
    "parameter": (writing_to_a_parameter, "the forward changes a parameter"),
    "error": (needing_all_samples, "a few samples by themselves raise RuntimeError"),
    "zero": (lambda model, batch: 0 * classify(model, batch), "are zero on the checked samples"),
    "NaN": (lambda model, batch: classify(model, batch) * torch.nan, "is not finite on the checked samples"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_the_check_keeps_the_batch_whole(case):
    loss, reason = REFUSED[case]
    model = Text(depth=1)
    model.register_buffer("mean", torch.zeros(()))
    with splitting(model, loss) as engine:
        engine.backward(texts())
    assert engine.schedule.microbatches == 1
    assert reason in engine.schedule.reason


def test_a_number_of_microbatches_is_kept_with_a_warning():
    with (
        splitting(Text(depth=1), coupled_in_the_gradient, microbatches=3) as engine,
        pytest.warns(wavelet.ScheduleWarning, match="microbatches=3 was asked for, although the loss couples"),
    ):
        engine.backward(texts())
    assert (engine.schedule.microbatches, engine.schedule.waves) == (3, 1)


def test_dropout_does_not_look_like_a_coupling():
    with splitting(Text(dropout=0.3), classify) as engine:
        engine.backward(texts())
    assert engine.schedule.microbatches > 1


def test_the_check_leaves_the_modules_as_they_were():
    def loss(model, batch):
        model.calls += 1
        return with_a_running_mean(model, batch)

    model, plain = Text(depth=1), Text(depth=1)
    for text in model, plain:
        text.calls = 0
        text.register_buffer("mean", torch.zeros(()))
    with splitting(model, loss) as engine:
        engine.backward(texts())
    loss(plain, texts())
    assert model.calls == 1
    torch.testing.assert_close(model.mean, plain.mean)


def test_the_check_leaves_earlier_gradients_and_the_random_state():
    def loss(model, batch):
        return F.cross_entropy(pooled(model, batch) + torch.randn(WORDS), batch["classes"]).sqrt()  # it stays whole

    model, plain = Text(depth=1), Text(depth=1)
    for trained in (model, plain):
        next_token(trained, texts(1)).backward()
    torch.manual_seed(1)
    with splitting(model, loss) as engine:
        engine.backward(texts())
    torch.manual_seed(1)
    loss(plain, texts()).backward()
    assert_close(gradients(model), gradients(plain))


def test_a_trained_tensor_in_the_batch_keeps_it_whole():
    def loss(model, batch):
        return model(batch).square().mean()

    with splitting(nn.Linear(3, 3), loss) as engine:
        engine.backward(torch.ones(12, 3, requires_grad=True))
    assert "a tensor that requires a gradient" in engine.schedule.reason


@pytest.mark.parametrize("seed", range(2))
def test_a_bias_whose_gradient_is_only_rounding_does_not_fail_the_check(seed):
    from transformers import BertConfig, BertForMultipleChoice

    def loss(model, batch):
        return model(**batch).loss

    torch.manual_seed(seed)
    config = BertConfig(
        vocab_size=WORDS, hidden_size=16, num_hidden_layers=1, num_attention_heads=1, intermediate_size=8
    )
    batch = {"input_ids": torch.randint(1, WORDS, (8, 3, 10)), "labels": torch.randint(3, (8,))}
    with splitting(BertForMultipleChoice(config), loss) as engine:
        engine.backward(batch)
    assert engine.schedule.microbatches > 1, engine.schedule


def test_a_balancing_loss_keeps_a_mixture_of_experts_whole():
    from transformers import MixtralConfig, MixtralForCausalLM

    def loss(model, batch):
        return model(input_ids=batch["ids"], attention_mask=batch["attention_mask"], labels=batch["labels"]).loss

    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1, "num_key_value_heads": 1}
    config = MixtralConfig(vocab_size=WORDS, num_hidden_layers=1, output_router_logits=True, **sizes)
    model = MixtralForCausalLM(config)
    loss(model, texts())  # its first forward installs hooks
    with splitting(model, loss) as engine:
        assert_plain(engine, model, loss, texts(), path={"whole", "whole skipping"})
    assert "couples its samples" in engine.schedule.reason


def test_the_check_adds_nothing_to_a_tensor_outside_the_model():
    def loss(model, batch):
        return classify(model, batch) * factor

    model, factor = Text(depth=1), torch.ones((), requires_grad=True)
    with splitting(model, loss) as engine:
        step = engine.backward(texts())
    assert engine.schedule.microbatches > 1
    assert factor.grad.item() == pytest.approx(step.loss)


def test_the_loss_runs_once_for_each_microbatch_after_one_check():
    def loss(model, batch):
        calls.append((engine.checking, len(batch["ids"])))
        return classify(model, batch)

    calls = []
    with splitting(Text(depth=1), loss, microbatches=2) as engine:
        for _ in range(3):
            engine.backward(texts(padding="none"))
    assert calls == [(True, 4), (True, 1), (True, 3), *6 * [(False, 6)]]


def test_a_check_that_has_shown_nothing_is_repeated():
    def loss(model, batch):
        return weight * classify(model, batch)

    model, weight = Text(depth=1), 0.0
    with splitting(model, loss) as engine:
        engine.backward(texts())
        model.zero_grad()
        weight = 1.0
        assert_plain(engine, model, loss, texts(), path="split skipping")


def test_each_training_mode_has_its_own_check():
    def loss(model, batch):
        return coupled(model, batch, float(model.training))

    model = Text(depth=1).eval()
    with splitting(model, loss, skip=False) as engine:
        assert_plain(engine, model, loss, texts(), path="split trimmed")
        assert_plain(engine, model.train(), loss, texts(), path="whole")


def test_each_flag_in_a_batch_has_its_own_check():
    def loss(model, batch):
        return coupled(model, batch, float(batch["mixes"]))

    model = Text(depth=1)
    with splitting(model, loss, skip=False) as engine:
        assert_plain(engine, model, loss, {**texts(), "mixes": False}, path="split trimmed")
        assert_plain(engine, model, loss, {**texts(), "mixes": True}, path="whole")


def test_a_resumed_run_does_not_check_again():
    with splitting(Text(depth=1), next_token, skip=False) as engine:
        engine.backward(texts())
        state = engine.state_dict()
    model = Text(depth=1)
    with splitting(model, next_token, skip=False) as engine:
        engine.load_state_dict(state)
        assert_plain(engine, model, next_token, texts(1), path="split trimmed")
    assert engine.runtime.rehearsals.num_checks == 0


@pytest.mark.parametrize("num_labelled", [1, 2, 8, 15])
def test_a_second_mean_over_a_few_labelled_samples_is_noticed(num_labelled):
    def loss(model, batch):
        inputs, classes, has_target = batch
        scores = model(inputs)
        return F.cross_entropy(scores, classes) + (scores[:, 0].square() * has_target).sum() / has_target.sum().clamp(1)

    for seed in range(8):
        torch.manual_seed(seed)
        batch = torch.randn(16, 8), torch.randint(3, (16,)), (torch.randperm(16) < num_labelled).float()
        run_all(torch.nn.Linear(8, 3), loss, [batch], "whole")


SAME_SHARES_BY_CHANCE = [32, 89, 118, 144, 159, 163]
"""Seeds of batches whose first checked sample has a quarter of the samples, and also a quarter of the labels."""


def with_few_labels(seed):
    return texts(seed, 6 + seed % 12, longest=7 + seed % 5, prompts=True)


@pytest.mark.parametrize("seed", SAME_SHARES_BY_CHANCE)
def test_weightings_that_agree_by_chance_on_the_checked_samples_are_told_apart(seed):
    assert run_all(Text(), masked_mean, [with_few_labels(seed)], {"split skipping"}).microbatches > 1


def test_the_first_check_tells_them_apart_even_if_the_microbatches_do_not(monkeypatch):
    """A budget cuts the microbatches again, and ranks are weighted by the same count."""
    monkeypatch.setattr("wavelet.engine.runner.chooser._raises_question", lambda *_: False)
    run_all(Text(), masked_mean, [with_few_labels(SAME_SHARES_BY_CHANCE[0])], "split skipping")


def test_a_batch_stays_whole_if_the_checks_cannot_tell_the_weightings_apart(monkeypatch):
    for module in ("microbatches.finding", "engine.runner.chooser"):
        monkeypatch.setattr(f"wavelet.{module}.MAX_CHECKS", 1)
    schedule = run_all(Text(), masked_mean, [with_few_labels(SAME_SHARES_BY_CHANCE[0])], "whole skipping")
    assert "could not tell what the loss is a mean over" in schedule.reason


def test_a_sample_without_targets_does_not_hide_that_the_others_are_coupled():
    batch = texts(prompts=True)
    batch["labels"][:, 0] = -100  # or a second check would be needed to tell two counts of labels apart
    assert (batch["labels"][batch["attention_mask"].sum(1).argmin()] == -100).all()
    schedule = run_all(Text(), lambda model, batch: next_token(model, batch).sqrt(), [batch], "whole skipping")
    assert "couples its samples" in schedule.reason


def test_a_capacity_that_only_the_whole_batch_exceeds_keeps_it_whole():
    def with_capacity(model, batch):
        chosen = F.one_hot(batch["classes"] % 2)
        has_room = (chosen * chosen.cumsum(0)).sum(1) <= 4
        return (classify(model, batch, reduction="none") * has_room).mean()

    assert "counts across its samples" in run_all(Text(), with_capacity, [texts()], "whole skipping").reason
