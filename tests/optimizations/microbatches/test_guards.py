"""The guards of splitting: what the sampled check refuses, and what it leaves as it was."""

import random
from contextlib import suppress

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.logs import Log
from tests.support.switches import switched
from tests.support.texts import (
    WORDS,
    Text,
    assert_close,
    assert_plain,
    classify,
    gradients,
    logits,
    next_token,
    pooled,
    texts,
)
from wavelet.decisions.refusal import Refused
from wavelet.safety.checks.sandbox import DroppedActivations

from .test_sampled_check import coupled

SPLIT_ONLY = {"skip": False}
"""Skipping has guards of its own, which would stand in for those that are tested here."""


def coupled_in_the_gradient(model, batch):
    scores = pooled(model, batch)
    return F.cross_entropy(scores + (scores - scores.detach()) * scores.detach().mean(0), batch["classes"])


def coupled_in_large_batches(model, batch):
    """The few samples whose gradients are compared do not show it."""
    return coupled(model, batch, float(len(batch["ids"]) > 8))


def with_a_caught_side_effect(model, batch):
    strength = 0.0
    with suppress(Exception):
        strength = torch.rand((), generator=torch.Generator().manual_seed(0))
    return coupled(model, batch, strength)


def with_a_python_draw(model, batch):
    """A branch that is drawn so rarely that no check takes it."""
    return coupled(model, batch, float(random.random() < 1e-12))


def with_a_draw_in_the_backward(model, batch):
    scores = pooled(model, batch)
    scores.register_hook(lambda gradient: gradient + 1e-9 * torch.randn_like(gradient))
    return F.cross_entropy(scores, batch["classes"])


def with_a_mask_of_its_own(model, batch):
    """Taken for dropout, the mask would be constant in the check, which would then see a mean over samples."""
    chosen = torch.empty(len(batch["ids"])).bernoulli_(1 - 1e-7)
    return coupled(model, batch, (chosen == 1).all().float())


def with_a_backward_of_its_own(model, batch):
    """It needs no activation, which the check would have dropped, and would add its gradient for each microbatch."""
    model.unused.bias.sum().backward()
    return classify(model, batch)


STATISTICS = torch.zeros(WORDS), torch.ones(WORDS)


def with_running_statistics(model, batch):
    scores = pooled(model, batch)
    F.batch_norm(scores.detach().repeat(2, 1), *STATISTICS, training=True)
    return F.cross_entropy(scores, batch["classes"])


CALLS = torch.zeros(())


def counting_its_calls(model, batch):
    CALLS.add_(1)
    return classify(model, batch)


def counting_in_an_attribute(model, batch):
    vars(model.words)["calls"].add_(1)
    return classify(model, batch)


def keeping_a_list(model, batch):
    vars(model)["sizes"].append(len(batch["ids"]))  # no code names the list, so only the modules' snapshot has it
    return classify(model, batch)


def with_a_faint_term_in_whole_batches(model, batch):
    value = classify(model, batch)
    return value + 1e-9 * pooled(model, batch).square().mean() if len(batch["ids"]) > 2 else value


def with_a_faint_statistic(model, batch):
    scores = pooled(model, batch)
    return F.cross_entropy(scores * (1 + 1e-9 * scores.mean()), batch["classes"])


def with_a_faint_term_over_pairs(model, batch):
    scores = pooled(model, batch)
    return F.cross_entropy(scores, batch["classes"]) + 1e-9 * (scores @ scores.T).sum() / len(scores)


def with_a_faint_sum(model, batch):
    return classify(model, batch) + 1e-9 * pooled(model, batch).sum()


def flooded(model, batch):
    """The loss is far above the level for now, so that values cannot show the kink."""
    return (classify(model, batch) - 0.01).abs()


def with_a_median(model, batch):
    return {"loss": classify(model, batch), "median": pooled(model, batch).median()}


REFUSED_BY_THE_CHECK = {
    "median output": (with_a_median, "the output 'median' cannot be put together"),
    "gradient": (coupled_in_the_gradient, "the gradient of microbatches differs"),
    "loss": (coupled_in_large_batches, "the loss of microbatches differs"),
    "caught side effect": (with_a_caught_side_effect, "a random generator of its own"),
    "Python draw": (with_a_python_draw, "random numbers from Python or NumPy"),
    "draw in the backward": (with_a_draw_in_the_backward, "the backward draws random numbers"),
    "own mask": (with_a_mask_of_its_own, "draws random numbers"),
    "own backward": (with_a_backward_of_its_own, "runs a backward of its own"),
    "running statistics": (with_running_statistics, "updates running statistics"),
    "outside tensor": (counting_its_calls, "writes to a tensor outside the model"),
    "attribute": (counting_in_an_attribute, "writes to 'words.calls'"),
    "list": (keeping_a_list, "the forward changes 'sizes'"),
    "other terms": (with_a_faint_term_in_whole_batches, "has other terms in a microbatch"),
    "hidden statistic": (with_a_faint_statistic, "statistics of the whole batch"),
    "pairs": (with_a_faint_term_over_pairs, "statistics of the whole batch"),
    "sum beside a mean": (with_a_faint_sum, "different divisors"),
    "function of a mean": (flooded, "not linear in its sums and means"),
}


@pytest.mark.parametrize("case", REFUSED_BY_THE_CHECK)
def test_the_check_keeps_the_batch_whole(case):
    loss, reason = REFUSED_BY_THE_CHECK[case]
    model = Text(depth=1)
    model.sizes, model.words.calls = [], torch.tensor(0)
    with wavelet.Wavelet(model, None, loss, **SPLIT_ONLY) as engine:
        assert_plain(engine, model, loss, texts(padding="none"), path="whole")
    assert reason in engine.schedule.reason


def test_the_check_takes_back_a_side_effect():
    calls = CALLS.item()
    with wavelet.Wavelet(Text(depth=1), None, counting_its_calls, **SPLIT_ONLY) as engine:
        engine.backward(texts())
    assert CALLS.item() == calls + 1


def test_a_backward_that_needs_a_dropped_activation_is_the_losss_own():
    model = Text(depth=1)
    with pytest.raises(Refused, match="runs a backward of its own"), DroppedActivations(model):
        classify(model, texts()).backward()


def test_the_check_leaves_the_modules_as_they_were():
    model = Text(depth=1)
    model.sizes = []
    with wavelet.Wavelet(model, None, keeping_a_list, **SPLIT_ONLY) as engine:
        engine.backward(texts())
    assert model.sizes == [12]


def test_the_check_leaves_earlier_gradients_and_the_random_state():
    def loss(model, batch):
        return F.cross_entropy(pooled(model, batch) + torch.randn(WORDS), batch["classes"])

    model, plain = Text(depth=1), Text(depth=1)
    for trained in (model, plain):
        next_token(trained, texts(1)).backward()
    torch.manual_seed(1)
    with wavelet.Wavelet(model, None, loss, **SPLIT_ONLY) as engine:
        engine.backward(texts())
    torch.manual_seed(1)
    loss(plain, texts()).backward()
    assert_close(gradients(model), gradients(plain))


def test_the_check_does_not_use_up_a_graph_from_before_the_call():
    def loss(model, batch):
        return F.cross_entropy(pooled(model, batch) * factor, batch["classes"])

    model = Text(depth=1)
    factor = model.unused.bias.exp().sum()
    with wavelet.Wavelet(model, None, loss, **SPLIT_ONLY) as engine:
        engine.backward(texts())
    found = gradients(model)
    factor = model.unused.bias.exp().sum()
    loss(model, texts()).backward()
    assert_close(found, gradients(model))
    assert "computed with gradients before the call" in engine.schedule.reason


def test_a_hook_on_a_tensor_outside_the_model_gets_the_whole_gradient():
    def loss(model, batch):
        return F.cross_entropy(pooled(model, batch) * factor, batch["classes"])

    factor, seen = torch.ones((), requires_grad=True), []
    factor.register_hook(seen.append)
    with wavelet.Wavelet(Text(depth=1), None, loss, **SPLIT_ONLY) as engine:
        engine.backward(texts())
    assert seen == [factor.grad]


def test_a_check_without_a_gradient_allows_nothing():
    def loss(model, batch):
        scores = pooled(model, batch)
        return F.cross_entropy(batch["is_on"] * (scores - scores.detach().mean(0)), batch["classes"])

    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss, **SPLIT_ONLY) as engine:
        engine.backward(switched(False))
        assert "the gradient of the checked samples is zero" in engine.schedule.reason
        model.zero_grad()
        assert_plain(engine, model, loss, switched(True), path="whole")


def test_a_term_without_targets_leaves_the_check_undecided():
    def loss(model, batch):
        return classify(model, batch) + pooled(model, batch)[batch["classes"] < 0].mean()

    with wavelet.Wavelet(Text(depth=1), None, loss, **SPLIT_ONLY) as engine:
        engine.backward(texts())
    assert "no targets for a term of the loss" in engine.schedule.reason


@pytest.mark.without_audits("the guard must notice it by itself, and an audit would cover for it")
def test_a_faint_gradient_at_the_padding_stops_the_trimming_at_the_first_check():
    def loss(model, batch):
        if not engine.checking:
            widths.append(batch["ids"].size(1))
        return F.cross_entropy(pooled(model, batch) + 1e-9 * logits(model, batch).sum(1), batch["classes"])

    model, batch, widths = Text(depth=1), texts(), Log()
    with wavelet.Wavelet(model, None, loss, **SPLIT_ONLY) as engine:
        assert_plain(engine, model, loss, batch, path="split")
    assert set(widths) == {batch["ids"].size(1)}, "no trimmed attempt, whose gradient other ranks might get"


def test_a_trained_tensor_in_the_batch_keeps_it_whole():
    def loss(model, batch):
        return model(batch).square().mean()

    with wavelet.Wavelet(nn.Linear(3, 3), None, loss) as engine:
        engine.backward(torch.ones(12, 3, requires_grad=True))
    assert "a tensor that requires a gradient" in engine.schedule.reason


@pytest.mark.without_audits("the guard must notice it by itself, and an audit would cover for it")
def test_a_forward_that_changes_the_model_gets_no_attempt_in_microbatches():
    """The verification of a batch would notice too, but cannot undo everything, such as a write to a parameter."""

    def loss(model, batch):
        if not engine.checking:
            sizes.append(len(batch["ids"]))
        return keeping_a_list(model, batch)

    model, sizes = Text(depth=1), Log()
    model.sizes = []
    with wavelet.Wavelet(model, None, loss, **SPLIT_ONLY) as engine:
        engine.backward(texts())
    assert sizes == [12]


def test_a_backward_inside_a_check_reaches_no_tensor():
    outside = torch.zeros(3, requires_grad=True)
    model = Text(depth=1)
    model.register_forward_hook(lambda *_: (2 * outside).sum().backward())
    with wavelet.Wavelet(model, None, classify, **SPLIT_ONLY) as engine:
        engine.backward(texts())
    assert outside.grad.tolist() == [2, 2, 2]
