"""The sampled check: what it compares, how strictly, and when it is repeated."""

import warnings
from unittest import mock

import pytest
import torch
from torch.nn import functional as F

import wavelet
from tests.support.logs import Log
from tests.support.switches import RECHECK
from tests.support.texts import WORDS, Text, assert_plain, classify, logits, next_token, pooled, texts
from tests.support.torch_versions import TICK_TOCK
from wavelet.batch import cost


def checked_batches(loss, batches, model=None):
    """Return the numbers of the batches at which the gradient check ran."""
    model, numbers = model or Text(depth=1), []
    with wavelet.Wavelet(model, None, loss, skip=False) as engine:
        for number, batch in enumerate(batches):
            before = engine.runtime.chooser.splitter.num_checks
            engine.backward(batch)
            numbers += [number] * (engine.runtime.chooser.splitter.num_checks - before)
    return numbers


def coupled(model, batch, strength):
    """The same graph for any strength, and a mean over samples, so that only values can show the coupling."""
    scores = pooled(model, batch)
    return F.cross_entropy(scores - strength * scores.detach().mean(0), batch["classes"])


@pytest.mark.without_audits("a passed audit puts off the check")
def test_checks_come_early_and_then_rarely():
    assert checked_batches(classify, [texts()] * 70) == [0, 8, 64]


def test_while_whole_batches_pass_their_audits_the_check_is_not_repeated():
    assert checked_batches(classify, [texts()] * (RECHECK + 1)) == [0]


def test_an_undecided_check_backs_off():
    assert checked_batches(lambda model, batch: 0 * classify(model, batch), [texts()] * 30) == [0, 1, 5, 8]


@pytest.mark.without_audits("the audit of batch 64 would come before the check")
def test_a_later_check_that_withdraws_a_pass_says_since_when():
    model, strength = Text(depth=1), 0.0
    with wavelet.Wavelet(model, None, lambda model, batch: coupled(model, batch, strength)) as engine:
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            for number in range(64):
                strength = float(number > 20)
                engine.backward(texts(number % 3))
        with pytest.warns(wavelet.ScheduleWarning, match="fails at batch 64.* since batch 8 may differ"):
            engine.backward(texts())
    assert engine.schedule.microbatches == 1


def test_a_retry_without_trimming_uses_the_samples_that_failed():
    seen = Log()

    def loss(model, batch):
        seen.extend([sorted(batch["row"].flatten().tolist())] * (len(batch["row"]) == 3))
        return coupled(model, batch, 1.0)

    checked_batches(loss, [{**texts(), "row": torch.arange(12)}])
    assert seen == [seen[0]] * 6  # each of the two tries also measures rounding with both signs


def test_a_small_parameter_cannot_hide_in_the_norm():
    def loss(model, batch):
        scores = pooled(model, batch)
        router = model.unused(scores.detach()[:, :2]).softmax(1)
        balance = (router * router.detach().mean(0)).sum(1)
        return (F.cross_entropy(scores, batch["classes"], reduction="none") + 2e-3 * balance).mean()

    model = Text()
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, texts(), path="whole skipping")
    assert "the gradient of 'unused." in engine.schedule.reason


@pytest.mark.parametrize("seed", range(4))
def test_a_bias_whose_gradient_is_only_rounding_does_not_fail_the_check(seed):
    from transformers import BertConfig, BertForMultipleChoice

    def loss(model, batch):
        return model(**batch).loss

    torch.manual_seed(seed)
    config = BertConfig(
        vocab_size=WORDS, hidden_size=16, num_hidden_layers=1, num_attention_heads=1, intermediate_size=8
    )
    batch = {"input_ids": torch.randint(1, WORDS, (8, 3, 10)), "labels": torch.randint(3, (8,))}
    with wavelet.Wavelet(BertForMultipleChoice(config), None, loss) as engine:
        engine.backward(batch)
    assert engine.schedule.microbatches > 1, engine.schedule


def test_a_balancing_loss_keeps_a_mixture_of_experts_whole():
    from transformers import MixtralConfig, MixtralForCausalLM

    def loss(model, batch):
        return model(input_ids=batch["ids"], attention_mask=batch["attention_mask"], labels=batch["labels"]).loss

    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1, "num_key_value_heads": 1}
    config = MixtralConfig(vocab_size=WORDS, num_hidden_layers=1, output_router_logits=True, **sizes)
    config.router_aux_loss_coef = 1e-9  # far below any tolerance
    model = MixtralForCausalLM(config)
    loss(model, texts())  # its first forward installs hooks
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, texts(), path="whole skipping")
    assert "statistics of the whole batch" in engine.schedule.reason


@pytest.mark.parametrize("use", ["unused", "input", "metric"])
def test_16_bits_that_do_not_round_the_loss_keep_the_tolerance(use):
    def loss(model, batch):
        value = coupled(model, batch, 0.01)
        if use == "metric":
            (value.detach().half() * batch["half"]).sum()
        return value + (batch["half"].float() * pooled(model, batch)[:, 0]).mean() if use == "input" else value

    model = Text()
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, {**texts(), "half": torch.randn(12).half()}, path="whole skipping")
    assert "differs" in engine.schedule.reason


def test_16_bits_in_a_frozen_part_loosen_the_tolerance():
    frozen = Text().bfloat16().requires_grad_(False)

    def loss(model, batch):
        mask = batch["attention_mask"]
        return ((logits(model, batch) - logits(frozen, batch)).abs().mean(2) * mask).sum() / mask.sum()

    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, texts(), 2e-2, path="split skipping")
    assert engine.schedule.trimmed


def test_a_mean_in_16_bits_is_told_by_its_divisor_at_the_first_check():
    def loss(model, batch):
        with torch.autocast("cpu"):
            return next_token(model, batch, "none").sum() / (batch["labels"][:, 1:] != -100).sum()

    assert checked_batches(loss, [texts(seed, longest=200) for seed in range(4)]) == [0]


def test_as_large_model_lifts_the_thresholds_for_a_while():
    with mock.patch.object(cost, "MIN_WORK", 1.5e6), wavelet.Wavelet(Text(), None, classify) as engine:
        with wavelet.testing.as_large_model():
            engine.backward(texts())
            assert engine.schedule.name == TICK_TOCK
        engine.backward(texts())
    assert "too small" in engine.schedule.reason
