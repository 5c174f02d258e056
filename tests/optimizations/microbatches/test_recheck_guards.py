"""The guards of splitting after a check has passed: when the check is repeated, and what fails a single batch."""

import pytest
import torch
from torch.nn import functional as F

import wavelet
from tests.support.switches import RECHECK, switched
from tests.support.texts import Text, assert_close, assert_plain, classify, gradients, next_token, pooled, texts
from wavelet.model.graph import Graph

from .test_every_batch import Fused
from .test_guards import SPLIT_ONLY
from .test_sampled_check import coupled

FIRST_REGULAR_AUDIT = 64


def coupled_when_on(model, batch):
    return coupled(model, batch, batch["is_on"])


def assert_checked_again(first, second, loss=coupled_when_on):
    """The second batch is coupled, which only a new check can notice."""
    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss, **SPLIT_ONLY) as engine:
        for batch in first:
            assert_plain(engine, model, loss, batch, path="split trimmed")
        with pytest.warns(wavelet.ScheduleWarning, match=f"fails at batch {len(first)}"):
            assert_plain(engine, model, loss, second, path="whole")


@pytest.mark.without_audits("a passed audit puts off the check, as the next test shows")
def test_the_check_is_repeated_after_some_batches():
    assert_checked_again([switched(False)] * RECHECK, switched(True))


def test_by_default_a_coupling_that_runs_no_new_line_is_wrong_until_the_next_audit_which_says_since_when():
    """This is the first case that the guarantee lists as unnoticed."""
    model = Text(depth=1)
    coupled_when_on(model, switched(True)).backward()
    wanted = gradients(model)
    with wavelet.Wavelet(model, None, coupled_when_on, **SPLIT_ONLY) as engine:
        for number in range(FIRST_REGULAR_AUDIT):
            model.zero_grad()
            engine.backward(switched(number >= RECHECK))
        with pytest.raises(AssertionError):
            assert_close(gradients(model), wanted, 1e-2)
        with pytest.warns(wavelet.ScheduleWarning, match="at batch 64.* since the audit of batch 0 may differ"):
            assert_plain(engine, model, coupled_when_on, switched(True), path="whole")


def test_with_an_audit_of_every_batch_that_coupling_is_caught_at_once():
    model = Text(depth=1)
    with wavelet.Wavelet(model, None, coupled_when_on, audit=1, **SPLIT_ONLY) as engine:
        assert_plain(engine, model, coupled_when_on, switched(False), path="split trimmed")
        with pytest.warns(wavelet.ScheduleWarning, match="at batch 1"):
            assert_plain(engine, model, coupled_when_on, switched(True), path="whole")


def test_the_check_is_repeated_for_a_new_batch_size():
    assert_checked_again([switched(False)], switched(True, size=10))


def test_the_check_is_repeated_at_once_while_a_term_is_faint():
    def loss(model, batch):
        scores = pooled(model, batch)
        return classify(model, batch) + (batch["is_on"] * (scores - scores.detach().mean(0))).square().mean()

    assert_checked_again([switched(False)], switched(True), loss)


def test_a_loss_that_was_coupled_is_not_trusted_when_it_matches_later():
    model = Text(depth=1)
    with wavelet.Wavelet(model, None, coupled_when_on, **SPLIT_ONLY) as engine:
        for number in range(RECHECK + 2):
            assert_plain(engine, model, coupled_when_on, switched(number != RECHECK), path="whole")


def test_each_training_mode_has_its_own_check():
    def loss(model, batch):
        return coupled(model, batch, float(model.training))

    model = Text(depth=1).eval()
    with wavelet.Wavelet(model, None, loss, **SPLIT_ONLY) as engine:
        assert_plain(engine, model, loss, texts(), path="split trimmed")
        assert_plain(engine, model.train(), loss, texts(), path="whole")


def test_each_flag_in_a_batch_has_its_own_check():
    model = Text(depth=1)
    with wavelet.Wavelet(model, None, coupled_when_on, **SPLIT_ONLY) as engine:
        assert_plain(engine, model, coupled_when_on, {**texts(), "is_on": False}, path="split trimmed")
        assert_plain(engine, model, coupled_when_on, {**texts(), "is_on": True}, path="whole")


def with_a_new_operator(model, batch):
    scores = pooled(model, batch)
    return F.cross_entropy(scores.cumsum(0) if batch["is_on"] else scores, batch["classes"])


def with_a_new_factor(model, batch):
    """The microbatches have equal sizes, so they agree on the factor, which is not the whole batch's."""
    return classify(model, batch) * (len(batch["ids"]) if batch["is_on"] else 1)


def with_a_new_replay(model, batch):
    if batch["is_on"]:
        torch.manual_seed(7)
        return F.cross_entropy(pooled(model, batch) * torch.rand(len(batch["ids"]), 1), batch["classes"])
    return F.cross_entropy(pooled(model, batch) * 1, batch["classes"])


@pytest.mark.parametrize("loss", [with_a_new_operator, with_a_new_replay])
@pytest.mark.without_audits(
    "the verification must notice it, and an audit would come first", cases=["with_a_new_operator", "with_a_new_replay"]
)
def test_a_change_between_two_checks_is_repeated_whole(loss):
    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss, **SPLIT_ONLY) as engine:
        assert_plain(engine, model, loss, switched(False), path="split trimmed")
        assert_plain(engine, model, loss, switched(True), path="whole")


def test_a_new_factor_is_confirmed_before_it_counts():
    model = Text(depth=1)
    with wavelet.Wavelet(model, None, with_a_new_factor, **SPLIT_ONLY) as engine:
        assert_plain(engine, model, with_a_new_factor, switched(False, padding="none"), path="split")
        with pytest.warns(wavelet.ScheduleWarning, match="fails at batch 1"):
            assert_plain(engine, model, with_a_new_factor, switched(True, padding="none"), path="whole")


def test_a_batch_without_targets_has_the_loss_of_the_plain_loop():
    batch = texts()
    with wavelet.Wavelet(Text(depth=1), None, next_token, **SPLIT_ONLY) as engine:
        engine.backward(batch)
        engine.backward({**batch, "labels": torch.full_like(batch["labels"], -100)})
    assert "the batch has no targets" in engine.schedule.reason


def test_left_padding_keeps_the_column_that_predicts_the_first_token():
    model = Text(depth=1, positions=False)
    with wavelet.Wavelet(model, None, next_token, **SPLIT_ONLY) as engine:
        assert_plain(engine, model, next_token, texts(padding="left"), path="split trimmed")


def test_a_fused_loss_is_not_split_by_one_of_two_weightings_that_now_disagree():
    """It hides its divisor, and while every sample has a label the check cannot tell labels from samples."""

    def loss(model, batch):
        is_labelled = batch["classes"] != -100
        return Fused.apply(pooled(model, batch)[is_labelled], batch["classes"][is_labelled])

    model, batch = Text(depth=1), texts(padding="none")
    with wavelet.Wavelet(model, None, loss, **SPLIT_ONLY) as engine:
        assert_plain(engine, model, loss, batch, path="split")
        batch["classes"][1] = -100
        assert_plain(engine, model, loss, batch, path="split")


def test_microbatches_do_not_share_the_casts_of_the_callers_autocast():
    """Their backwards would pass through one node, which only one of them may release."""

    def loss(model, batch):
        value = classify(model, batch)
        if not engine.checking:
            casts.append({node for node in Graph(value).nodes if type(node).__name__ == "ToCopyBackward0"})
        return value

    casts = []
    with wavelet.Wavelet(Text(depth=1), None, loss, microbatches=2, **SPLIT_ONLY) as engine, torch.autocast("cpu"):
        engine.backward(texts())
    first, second = casts
    assert first
    assert not first & second
