"""The audit catches a wrong result of any feature before it counts, and gives up only that feature."""

import copy
from contextlib import ExitStack
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.engine.runner.budget.test_choices import MIB
from tests.engine.runner.inside.test_same_gradient import negatives
from tests.optimizations.skipping.test_skipping_together import Head, answers
from tests.support.logs import Log
from tests.support.texts import WORDS, Text, assert_close, assert_plain, classify, gradients, logits, pooled, texts
from tests.support.torch_versions import IS_OLDEST
from wavelet.engine.runner.attempts import forward_verification
from wavelet.engine.runner.attempts.shares import Shares
from wavelet.engine.runner.audit.comparison import BatchComparison, Inconclusive
from wavelet.engine.runner.budget import meter
from wavelet.engine.runner.inside.modules import InsideModules
from wavelet.optimizations.kernels import attention, channels_last, dropout
from wavelet.optimizations.microbatches import split
from wavelet.optimizations.skipping import fast_path, fused, heads, operators, rows
from wavelet.waves.backward import Backward


def convolutions():
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv2d(3, 32, 3, bias=False), nn.BatchNorm2d(32), nn.Tanh(), nn.Conv2d(32, 32, 3))


def of_images(model, images):
    return model(images).square().mean()


def test_a_fault_that_shows_only_in_a_buffer_is_caught():
    def loss(model, images):
        maps = model(images)
        with torch._C.DisableTorchFunction():  # as an extension would, it sees the stride that channels-last changes
            stride = maps.stride(1)
        model.stride.fill_(stride)
        return maps.square().mean()

    model = convolutions()
    model.register_buffer("stride", torch.zeros(()))
    with wavelet.Wavelet(model, None, loss) as engine:
        engine.backward(torch.randn(4, 3, 8, 8))
    assert "channels-last is off because an audit has found the buffers" in engine.schedule.reason
    assert "a tensor's strides" in engine.schedule.explain()
    assert model.stride == 4 * 4


def of_tokens(model, batch):
    scores = model[2](model[1](model[0](batch["input_ids"])).cumsum(1))
    return F.cross_entropy(scores.view(-1, WORDS), batch["labels"].flatten())


def of_fused_head(model, batch):
    states, labels = model[:2](batch["input_ids"]), batch["labels"]
    found, _ = Head.apply(states.reshape(-1, 8), model[2].weight, labels.clamp(min=0).flatten(), False)
    return -found.view(labels.shape).masked_fill(labels < 0, 0).mean()


def causal():
    return nn.Sequential(nn.Embedding(WORDS, 8), nn.Linear(8, 8), nn.Linear(8, WORDS))


def scaled(original, factor=1.01):
    return lambda *args, **kwargs: None if (result := original(*args, **kwargs)) is None else result * factor


def scaled_in_place(original, factor=1.01):
    return lambda *args: original(*args).mul_(factor)


def trimming_too_much(original):
    return lambda batch, sides: [width - 1 for width in original(batch, sides)]


def with_a_wrong_prefix(original):
    return lambda rows: original(rows) * (1.01 if len(rows.layout.shared) else 1)


def with_a_wrong_wave(original):
    def init(backward, loss, *args, **kwargs):
        if kwargs["ordered"]:
            loss.register_hook(lambda gradient: 1.01 * gradient)
        original(backward, loss, *args, **kwargs)

    return init


def with_wrong_selections(original):
    return lambda rows, wanted, *operands: original(rows, wanted, *operands) * (1 if wanted is None else 1.01)


def with_wrong_shares(original):
    return lambda shares, result, weight: (
        original(shares, result, weight) * (1.01 if 0 < len(result.microbatch.rows) < 12 else 1)
    )


def with_wrong_gradients(original):
    def second_pass(inside, *args):
        *where, gradients = args
        return original(inside, *where, [None if gradient is None else 1.01 * gradient for gradient in gradients])

    return second_pass


def with_attention(model, batch):
    heads = logits(model, batch)[:, None]
    attended = F.scaled_dot_product_attention(heads, heads, heads, batch["attention_mask"].bool()[:, None, None])
    return F.cross_entropy(attended[:, 0, 0], batch["classes"])


TEXT = Text, classify, texts
ATTENDING = Text, with_attention, texts
ANSWERS = causal, of_tokens, answers
IMAGES = convolutions, of_images, lambda: torch.randn(4, 3, 8, 8)
LARGE_AND_WHOLE = lambda: Text(width=32, depth=6), negatives, lambda: texts(size=48, longest=30)
WHOLE = {"whole", "whole skipping"}
FAULTS = {  # what is trained, where the fault is planted, and the path that is left
    "tokens": (TEXT, rows.TokenRows, "unpacked", scaled, "split trimmed"),
    "selected tokens": (ANSWERS, rows.PendingRows, "run", with_wrong_selections, "whole skipping"),
    "shared prefixes": (ANSWERS, rows.TokenRows, "unpacked", with_a_wrong_prefix, "whole skipping"),
    "chunked loss": (ANSWERS, operators, "chunked_cross_entropy", scaled, "whole skipping"),
    "fused heads": ((causal, of_fused_head, answers), fused.FusedCall, "result", scaled, "whole skipping"),
    "fast dropout": (TEXT, dropout.Mask, "apply", scaled, "split skipping"),
    "fast attention": (ATTENDING, attention.FastAttention, "attend", scaled, "split skipping"),
    "channels-last": (IMAGES, channels_last.ChannelsLast, "_converted", scaled_in_place, "whole"),
    "trimming": (TEXT, split, "needed_widths", trimming_too_much, "split skipping"),
    "a second wave": (TEXT, Backward, "__init__", with_a_wrong_wave, "split skipping"),
    "microbatches inside modules": (LARGE_AND_WHOLE, InsideModules, "_second_pass", with_wrong_gradients, WHOLE),
    "microbatches": (TEXT, Shares, "add", with_wrong_shares, "whole skipping"),
}


@pytest.mark.parametrize("feature", FAULTS)
def test_a_planted_fault_is_caught_before_it_counts_and_costs_only_its_feature(feature, monkeypatch):
    if feature == "a second wave" and IS_OLDEST:
        pytest.skip("on torch 2.8 the default rule runs one wave")
    (make, loss, make_batch), owner, name, plant, path = FAULTS[feature]
    model, batch = make(), make_batch()
    options = {"microbatches": 1, "skip": True} if make is causal else {}
    if feature == "microbatches inside modules":
        options = {"budget": 5 * MIB}
    if feature == "channels-last":
        options = {"fast_convolutions": False}
    if feature == "chunked loss":
        monkeypatch.setattr(heads, "MIN_CLASSES", 1)
        monkeypatch.setattr(heads, "CHUNK", 4)
    if feature == "fast dropout":
        model = Text(dropout=1e-12)  # which drops nothing, so that the plain loop can be compared
    with wavelet.Wavelet(model, None, loss, audit=1, **options) as engine:
        engine.backward(batch)  # the checks pass before the fault is there
        model.zero_grad()
        for guarding in (fast_path, forward_verification):
            monkeypatch.setattr(guarding, "require_checked_operators", lambda *_: None)
        monkeypatch.setattr(owner, name, plant(getattr(owner, name)))
        with pytest.warns(wavelet.ScheduleWarning, match=f"at batch 1, .* do without the feature '{feature}'"):
            engine.backward(batch)
        found = gradients(model)
        loss(model, batch).backward()
        assert_close(found, gradients(model))
        assert_plain(engine, model, loss, batch, path=path)
    assert feature not in engine.schedule.rewritten
    if path in ("split trimmed", "split skipping") and not IS_OLDEST:
        assert engine.schedule.waves == (1 if feature == "a second wave" else 2)


@pytest.mark.parametrize("feature", ["trimming", "a second wave"])
def test_a_budget_does_without_a_feature_that_is_wrong_on_a_part_of_the_batch(feature, monkeypatch):
    if feature == "a second wave" and IS_OLDEST:
        pytest.skip("on torch 2.8 the default rule runs one wave")
    _, owner, name, plant, _ = FAULTS[feature]
    model, batch = Text(width=32), texts(size=96, longest=30)
    with wavelet.Wavelet(model, None, classify, audit=1, budget=2 * MIB, skip=False) as engine:
        assert_plain(engine, model, classify, batch, path="split trimmed")
        assert engine.schedule.audit.share < 1
        monkeypatch.setattr(owner, name, plant(getattr(owner, name)))
        with pytest.warns(wavelet.ScheduleWarning, match=f"do without the feature '{feature}'"):
            assert_plain(engine, model, classify, batch, path="split" if feature == "trimming" else "split trimmed")


def test_a_budget_that_needs_a_wrong_recomputation_is_refused(monkeypatch):
    def recomputing(blocks, **options):
        stack = ExitStack()
        stack.enter_context(original(blocks, **options))
        for block in blocks:
            stack.enter_context(block.register_forward_hook(lambda module, inputs, output: 1.01 * output))
        return stack

    make, loss, make_batch = LARGE_AND_WHOLE
    model, batch, original = make(), make_batch(), meter.recomputing
    with wavelet.Wavelet(model, None, loss, audit=1, budget=5 * MIB, microbatches=1) as engine:
        assert_plain(engine, model, loss, batch, path="whole")
        assert "blocks recomputed" in engine.schedule.reason
        monkeypatch.setattr(meter, "recomputing", recomputing)
        with pytest.raises(wavelet.BudgetError, match="without recomputation because an audit has found"):
            engine.backward(batch)
    assert all(gradient is None for gradient in gradients(model))


def test_channels_last_has_no_tolerance_of_its_own_even_if_it_was_asked_for():
    def rewritten(factor, **options):
        with (
            mock.patch.object(channels_last.ChannelsLast, "_converted", scaled_in_place(original, factor)),
            wavelet.Wavelet(convolutions(), None, of_images, fast_convolutions=False, **options) as engine,
        ):
            engine.backward(torch.randn(4, 3, 8, 8))
        return engine.schedule.rewritten

    original = channels_last.ChannelsLast._converted
    assert rewritten(1) == ("channels-last",)
    assert not rewritten(1.001, channels_last=True)
    assert not rewritten(1.001)


def late_mixup(now):
    def loss(model, batch):
        scores = pooled(model, batch)
        others = scores[(torch.arange(len(scores)) + 1) % len(scores)]
        return F.cross_entropy(scores + now["weight"] * others, batch["classes"])

    return loss


def test_what_it_has_given_up_stays_off_after_resuming():
    model, now = Text(), {"weight": 0.0}
    loss = late_mixup(now)
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    with wavelet.Wavelet(model, optimizer, loss, audit=1) as engine:
        assert_plain(engine, model, loss, texts(), path="split skipping")
        now["weight"] = 0.5  # which no verification sees
        with pytest.warns(wavelet.ScheduleWarning, match=r"without the feature 'microbatches'\.$"):
            assert_plain(engine, model, loss, texts(), path="whole")
        state = copy.deepcopy(engine.state_dict())
    with wavelet.Wavelet(model, optimizer, loss, audit=100) as engine:
        engine.load_state_dict(state)
        assert_plain(engine, model, loss, texts(), path="whole skipping")
    assert "an audit has found the" in engine.schedule.reason


def test_only_the_feature_at_fault_quotes_the_difference():
    def loss(model, batch):
        scale = 1 + (logits(model, batch) * strength).detach().amax(1)
        return F.cross_entropy(pooled(model, batch) * scale, batch["classes"])

    model, strength = Text(), 0.0
    with wavelet.Wavelet(model, None, loss, audit=1, trim=False, skip=True) as engine:
        assert_plain(engine, model, loss, texts(), path="split skipping")
        assert engine.schedule.waves == 2
        strength = 1.0
        with pytest.warns(wavelet.ScheduleWarning, match="without the feature 'tokens'"):
            assert_plain(engine, model, loss, texts(), path="split")
    assert "there is one wave because this batch's audit has left that out" in engine.schedule.reason
    assert engine.schedule.reason.count("an audit has found") == 1


def test_after_a_mismatch_only_a_pass_lets_a_feature_stay():
    def compare(comparison, candidate):
        if now["weight"] and now.setdefault("first", candidate) is not candidate:
            raise Inconclusive("the disk has filled up")
        return original(comparison, candidate)

    model, now, original = Text(), {"weight": 0.0}, BatchComparison.compare
    loss = late_mixup(now)
    with mock.patch.object(BatchComparison, "compare", compare), wavelet.Wavelet(model, None, loss, audit=1) as engine:
        assert_plain(engine, model, loss, texts(), path="split skipping")
        now["weight"] = 0.5
        with pytest.warns(wavelet.ScheduleWarning, match="an audit has found"):
            assert_plain(engine, model, loss, texts(), path="whole")
    # A repeated gradient check would keep this batch whole too, but would leave the blame on the second wave.
    causes = {entry.name: entry.cause for entry in engine.schedule.optimizations}
    assert "an audit has found" in causes["microbatches"]


def test_outputs_are_compared_at_real_tokens():
    def loss(model, batch):
        scores = logits(model, batch)
        size = len(scores) ** depends_on_batch  # without a new line
        return {"loss": F.cross_entropy(scores[:, 0], batch["classes"]), "scores": scores.detach() * size}

    model, depends_on_batch = Text(), False
    with wavelet.Wavelet(model, None, loss, audit=1) as engine:
        assert_plain(engine, model, loss, texts(), path="split skipping")
        depends_on_batch = True
        with pytest.warns(wavelet.ScheduleWarning, match="the output 'scores'"):
            step, plain = assert_plain(engine, model, loss, texts(), path="whole")
    torch.testing.assert_close(step.outputs["scores"], plain["scores"])


def test_a_loss_that_changes_a_little_with_each_call_does_not_pass_for_rounding():
    def loss(model, images):
        factors.append(1 + 1e-3 * (len(factors) % 5))
        return of_images(model, images) * factors[-1]

    factors = Log()
    engine = wavelet.Wavelet(convolutions(), None, loss, channels_last=False)
    with engine, pytest.warns(wavelet.ScheduleWarning, match="gives another result each time"):
        engine.backward(torch.randn(4, 3, 8, 8))
    assert engine.runtime.num_checks == 1
    assert engine.schedule.audit is None


class Kink(nn.Module):
    """All inputs of its ReLU are what is left of two equal products, so that rounding decides which of them are on."""

    def __init__(self, weight):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.head = nn.Linear(4, 16), nn.Linear(16, 1)
        self.weight = weight
        self.rounding = 0.0

    def forward(self, inputs):
        hidden = self.first(inputs)
        again = F.linear(inputs, self.first.weight.flip(0), self.first.bias.flip(0)).flip(1).detach()
        rounded = hidden - again + (self.rounding if len(inputs) < 16 else 0.0)
        return self.head(hidden + self.weight * rounded.relu()).square().mean()


@pytest.mark.parametrize(("weight", "is_audited"), [(1e-3, True), (0.5, False)])
def test_a_difference_that_other_rounding_makes_too_is_no_fault(weight, is_audited):
    model, batch = Kink(0.0), torch.randn(16, 4)
    with wavelet.Wavelet(model, None, lambda model, batch: model(batch), audit=1) as engine:
        engine.backward(batch)
        model.weight, model.rounding = weight, 1e-8
        engine.backward(batch)
    assert engine.schedule.microbatches > 1
    assert engine.schedule.audit.batch == is_audited  # a large difference could hide a fault, so it shows nothing
    assert (engine.schedule.audit.error > 5e-5) == is_audited


def test_a_metric_in_16_bits_does_not_excuse_a_wrong_gradient():
    def loss(model, batch):
        value = late_mixup(now)(model, batch)
        value.detach().half().square()
        return value

    model, now = Text(depth=1), {"weight": 0.0}
    with wavelet.Wavelet(model, None, loss, audit=1, skip=False, trim=False) as engine:
        assert_plain(engine, model, loss, texts(), path="split")
        now["weight"] = 0.005  # which moves the gradient by less than the tolerance of 16 bits
        with pytest.warns(wavelet.ScheduleWarning, match="an audit has found the gradient to differ"):
            assert_plain(engine, model, loss, texts(), path="whole")
