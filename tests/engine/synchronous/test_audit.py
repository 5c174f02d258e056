"""The audit catches a wrong result of any feature before it counts, and leaves no trace itself."""

import copy
import errno
import tempfile
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.exchange.ranks import run
from tests.models import assert_same
from tests.texts import (
    WORDS,
    Text,
    assert_close,
    assert_plain,
    classify,
    gradients,
    logits,
    path_of,
    pooled,
    schedule_as_large,
    texts,
)
from tests.torch_versions import IS_OLDEST
from tests.waves.skipping.test_skipping_together import answers
from wavelet.engine.synchronous.audit import spilling
from wavelet.engine.synchronous.shares import Shares
from wavelet.waves.backward import Backward
from wavelet.waves.microbatches import selecting, verification
from wavelet.waves.skipping import channels, deferred, dropout, fast_path, heads, operators

FAILS = {"expected_warning": wavelet.ScheduleWarning, "match": "an audit has found"}


def audited(model, loss, batches, **options):
    """Return the number of the last audited batch after each one."""
    found = []
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for batch in batches:
            assert_plain(engine, model, loss, batch, path="split skipping")
            found.append(engine.schedule.audit and engine.schedule.audit.batch)
    return found


@pytest.mark.parametrize(
    ("audit", "wanted"), [(None, [None] * 3), (1, [0, 1, 2]), (3, [0, 0, 0, 3]), ("auto", [0, *[1] * 7, 8])]
)
def test_how_often_it_runs(audit, wanted):
    assert audited(Text(depth=1), classify, [texts()] * len(wanted), audit=audit) == wanted


def test_it_runs_again_for_much_wider_samples():
    assert audited(Text(depth=1), classify, [texts(), texts(), texts(longest=40)], audit=100) == [0, 0, 2]


@pytest.mark.parametrize("options", [{}, {"autocast": torch.bfloat16}, {"accumulate": 2}])
def test_training_has_the_same_bits_with_it(options, monkeypatch):
    def train(audit):
        model = Text(dropout=0.2, reentrant=False)
        optimizer = torch.optim.AdamW(model.parameters())
        with wavelet.Wavelet(model, optimizer, classify, audit=audit, **options) as engine:
            for seed in range(2):
                engine.step(texts(seed))
        assert (engine.schedule.audit is not None) == bool(audit)
        return [*model.parameters(), torch.get_rng_state()]

    monkeypatch.setattr(spilling, "MIN_SPILLED_BYTES", 0)
    assert_same(train(1), train(None))


def convolutions():
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv2d(3, 32, 3, bias=False), nn.BatchNorm2d(32), nn.Tanh(), nn.Conv2d(32, 32, 3))


def of_images(model, images):
    return model(images).square().mean()


def test_running_statistics_are_updated_once():
    model, plain, images = convolutions(), convolutions(), torch.randn(4, 3, 8, 8)
    with wavelet.Wavelet(model, None, of_images, audit=1) as engine:
        engine.backward(images)
    of_images(plain, images).backward()
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    assert engine.schedule.rewritten == ("channels-last",)
    assert engine.schedule.audit.error < 5e-5


def test_a_fault_that_shows_only_in_a_buffer_is_caught():
    def loss(model, images):
        maps = model(images)
        model.stride.fill_(maps.stride(1))  # which channels-last changes
        return maps.square().mean()

    model = convolutions()
    model.register_buffer("stride", torch.zeros(()))
    with wavelet.Wavelet(model, None, loss, audit=1) as engine, pytest.warns(wavelet.ScheduleWarning, match="buffers"):
        engine.backward(torch.randn(4, 3, 8, 8))
    assert model.stride == 4 * 4


def of_tokens(model, batch):
    scores = model[2](model[1](model[0](batch["input_ids"])).cumsum(1))
    return F.cross_entropy(scores.view(-1, WORDS), batch["labels"].flatten())


def causal():
    return nn.Sequential(nn.Embedding(WORDS, 8), nn.Linear(8, 8), nn.Linear(8, WORDS))


def scaled(original, factor=1.01):
    return lambda *args, **kwargs: None if (result := original(*args, **kwargs)) is None else result * factor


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


TEXT = Text, classify, texts
ANSWERS = causal, of_tokens, answers
IMAGES = convolutions, of_images, lambda: torch.randn(4, 3, 8, 8)
FAULTS = {  # what is trained, where the fault is planted, and the path that is left
    "tokens": (TEXT, deferred.TokenRows, "unpacked", scaled, "split trimmed"),
    "selected tokens": (ANSWERS, deferred.TokenRows, "run", with_wrong_selections, "whole skipping"),
    "shared prefixes": (ANSWERS, deferred.TokenRows, "unpacked", with_a_wrong_prefix, "whole skipping"),
    "chunked loss": (ANSWERS, operators, "chunked_cross_entropy", scaled, "whole skipping"),
    "fast dropout": (TEXT, dropout.Mask, "apply", scaled, "split skipping"),
    "channels-last": (IMAGES, channels.ChannelsLast, "_convolution", scaled, "whole"),
    "trimming": (TEXT, selecting, "needed_widths", trimming_too_much, "split skipping"),
    "a second wave": (TEXT, Backward, "__init__", with_a_wrong_wave, "split skipping"),
    "microbatches": (TEXT, Shares, "add", with_wrong_shares, "whole skipping"),
}


@pytest.mark.parametrize("feature", FAULTS)
def test_a_planted_fault_is_caught_before_it_counts_and_costs_only_its_feature(feature, monkeypatch):
    if feature == "a second wave" and IS_OLDEST:
        pytest.skip("on torch 2.8 the default rule runs one wave")
    (make, loss, make_batch), owner, name, plant, path = FAULTS[feature]
    model, batch = make(), make_batch()
    options = {"microbatches": 1, "skip": True} if make is causal else {}
    if feature == "chunked loss":
        monkeypatch.setattr(heads, "MIN_CLASSES", 1)
        monkeypatch.setattr(heads, "CHUNK", 4)
    if feature == "fast dropout":
        model = Text(dropout=1e-12)  # which drops nothing, so that the plain loop can be compared
    with wavelet.Wavelet(model, None, loss, audit=1, **options) as engine:
        engine.backward(batch)  # the checks pass before the fault is there
        model.zero_grad()
        for guarding in (fast_path, verification):
            monkeypatch.setattr(guarding, "require_checked_operators", lambda *_: None)
        monkeypatch.setattr(owner, name, plant(getattr(owner, name)))
        with pytest.warns(wavelet.ScheduleWarning, match=f"at batch 1, .* do without the feature '{feature}'"):
            engine.backward(batch)
        found = gradients(model)
        loss(model, batch).backward()
        assert_close(found, gradients(model))
        assert_plain(engine, model, loss, batch, path=path)
    assert feature not in engine.schedule.rewritten
    if path.startswith("split") and not IS_OLDEST:
        assert engine.schedule.waves == (1 if feature == "a second wave" else 2)


def test_channels_last_that_was_asked_for_may_round_coarsely_but_not_be_wrong():
    def rewritten(factor):
        with (
            mock.patch.object(channels.ChannelsLast, "_convolution", scaled(original, factor)),
            wavelet.Wavelet(convolutions(), None, of_images, audit=1, channels_last=True) as engine,
        ):
            engine.backward(torch.randn(4, 3, 8, 8))
        return engine.schedule.rewritten

    original = channels.ChannelsLast._convolution
    assert rewritten(1.001) == ("channels-last",)
    with pytest.warns(**FAILS):
        assert not rewritten(1.5)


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
    with wavelet.Wavelet(model, optimizer, loss, audit="auto") as engine:
        assert_plain(engine, model, loss, texts(), path="split skipping")
        now["weight"] = 0.5  # which no verification sees
        with pytest.warns(wavelet.ScheduleWarning, match="'microbatches'. Results since the audit of batch 0"):
            assert_plain(engine, model, loss, texts(), path="whole")
        state = copy.deepcopy(engine.state_dict())
    with wavelet.Wavelet(model, optimizer, loss, audit="auto") as engine:
        engine.load_state_dict(state)
        assert_plain(engine, model, loss, texts(), path="whole skipping")
    assert "an audit has found the" in engine.schedule.reason


def test_outputs_are_compared_at_real_tokens():
    def loss(model, batch):
        scores = logits(model, batch)
        size = len(scores) if depends_on_batch else 1
        return {"loss": F.cross_entropy(scores[:, 0], batch["classes"]), "scores": scores.detach() * size}

    model, depends_on_batch = Text(), False
    with wavelet.Wavelet(model, None, loss, audit=1) as engine:
        assert_plain(engine, model, loss, texts(), path="split skipping")
        depends_on_batch = True
        with pytest.warns(wavelet.ScheduleWarning, match="the output 'scores'"):
            step, plain = assert_plain(engine, model, loss, texts(), path="whole")
    torch.testing.assert_close(step.outputs["scores"], plain["scores"])


def test_a_difference_that_another_order_of_the_samples_makes_too_is_rounding():
    def loss(model, batch):
        scores = pooled(model, batch)
        is_as_given = torch.equal(batch["classes"], classes)
        scores = scores + (scores - scores.detach()) * (0.0 if is_as_given else rounding)
        return F.cross_entropy(scores, batch["classes"])

    model, rounding, classes = Text(), 0.0, texts()["classes"]
    with wavelet.Wavelet(model, None, loss, audit=1) as engine:
        assert_plain(engine, model, loss, texts(), path="split skipping")
        rounding = 2e-4
        assert_plain(engine, model, loss, texts(), 3e-4, path="split skipping")
        assert engine.schedule.audit == (1, pytest.approx(rounding, rel=0.05))
        rounding = 2e-2
        with pytest.warns(**FAILS):
            assert_plain(engine, model, loss, texts(), path="whole")


def test_the_reference_keeps_its_activations_in_a_file(monkeypatch):
    monkeypatch.setattr(spilling, "MIN_SPILLED_BYTES", 0)
    model = Text()
    classify(model, texts()).backward()
    wanted = gradients(model)
    file = tempfile.TemporaryFile()  # noqa: SIM115
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda: file)
    with spilling.spilling(model.parameters()):
        loss = classify(model, texts())
        assert file.tell() > 12 * 14 * 16 * 4
        loss.backward()
    assert_close(gradients(model), wanted, 0)
    assert file.closed


def test_a_full_disk_costs_only_the_audit(monkeypatch, caplog):
    monkeypatch.setattr(spilling, "MIN_SPILLED_BYTES", 0)
    full = mock.MagicMock()
    full.__enter__.return_value.write.side_effect = OSError(errno.ENOSPC, "No space left on device")
    full.__exit__.return_value = False
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda: full)
    assert audited(Text(), classify, [texts()], audit=1) == [None]
    assert "not audited" in caplog.text
    assert "No space left" in caplog.text


def test_a_graph_from_before_the_call_is_left_for_the_real_backward():
    stem, model, images = nn.Conv2d(3, 3, 1), convolutions(), torch.randn(4, 3, 8, 8)
    of_images(model, stem(images).tanh()).backward()
    wanted = gradients(stem)
    with wavelet.Wavelet(model, None, of_images, audit=1) as engine:
        engine.backward(stem(images).tanh())
    assert_close(gradients(stem), wanted)
    assert engine.schedule.audit is None


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"audit": 0}, "audit"),
        ({"audit": 1, "budget": "1GiB"}, "could exceed the budget"),
        ({"audit": 1, "update": "predicted"}, "does not train as the plain loop"),
    ],
)
def test_settings_that_cannot_be_audited_are_refused(options, message):
    model = Text()
    with pytest.raises(ValueError, match=message):
        wavelet.Wavelet(model, torch.optim.SGD(model.parameters()), classify, **options)


def on_ranks(rank, size, is_ddp):
    """Only rank 1 begins to mix its samples, so it audits more often than rank 0."""
    schedule_as_large()
    model, now = Text(), {"weight": 0.0}
    del model.unused
    wrapped = nn.parallel.DistributedDataParallel(model) if is_ddp else model
    with (
        mock.patch("wavelet.engine.synchronous.audit.auditor.warn"),
        wavelet.Wavelet(wrapped, None, late_mixup(now), audit=1) as engine,
    ):
        for step in range(2):
            model.zero_grad()
            now["weight"] = 0.5 * step * rank
            engine.backward(texts(rank))
    return gradients(model), path_of(engine.schedule)


@pytest.mark.distributed
@pytest.mark.parametrize("is_ddp", [False, True])
def test_each_rank_audits_alone(is_ddp):
    model = Text()
    del model.unused
    (sum(late_mixup({"weight": 0.5 * rank})(model, texts(rank)) for rank in range(2)) / 2).backward()
    wanted = gradients(model)
    found = run(on_ranks, 2, is_ddp)
    for gradient, _ in found:
        assert_close(gradient, wanted)
    assert [path for _, path in found] == ["split skipping", "whole"]
