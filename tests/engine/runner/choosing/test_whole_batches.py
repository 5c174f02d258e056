"""A batch stays whole unless microbatches pay, and then the loss is called as seldom as possible."""

import pytest
import torch

import wavelet
from tests.exchange.ranks import run
from tests.optimizations.microbatches.test_same_gradient import contrastive
from tests.support.logs import Log
from tests.support.texts import (
    Text,
    assert_close,
    assert_plain,
    classify,
    gradients,
    joined,
    logits,
    masked_mean,
    next_token,
    path_of,
    texts,
)
from wavelet.batch import cost
from wavelet.engine.runner.audit import parts

SMALL_WORK = 2e3
"""With this `cost.MIN_WORK` the models here are large enough, while the cost model still decides."""


@pytest.fixture(autouse=True)
def _with_small_thresholds(large_models):
    cost.MIN_WORK = SMALL_WORK  # until that fixture restores it


def wide(**options):
    """Its weights take more memory than the activations of a dozen short texts."""
    return Text(width=128, **options)


def calls_by_batch(model, loss, batches, **options):
    """Return the number of samples in each call of the loss, and the last schedule."""
    sizes, calls = Log(), []

    def counted(model, batch):
        sizes.append(len(batch["ids"]))
        return loss(model, batch)

    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.01), counted, **options) as engine:
        for batch in batches:
            engine.step(batch)
            calls.append(list(sizes))
            sizes.clear()
    return calls, engine.schedule


def with_common_prefix(batch):
    batch["ids"][:, :3] = 1
    return batch


@pytest.mark.parametrize(
    ("loss", "batch", "dropout", "path"),
    [
        (next_token, texts(), 0.0, "whole skipping"),
        (contrastive, texts(), 0.0, "whole skipping"),
        (classify, with_common_prefix(texts()), 0.1, "whole skipping"),
        (next_token, texts(padding="none"), 0.1, "whole"),
    ],
    ids=["tokens", "contrastive", "prefixes that cannot be shared", "nothing to skip"],
)
def test_the_loss_is_called_seven_times_then_three_times_and_then_once(loss, batch, dropout, path, monkeypatch):
    monkeypatch.setattr(cost, "_SATURATING", 0)
    calls, schedule = calls_by_batch(wide(dropout=dropout), loss, [batch] * 20)
    assert path_of(schedule) == path, schedule
    assert schedule.audit.batch == 1
    with_more_padding = 2 if "skipping" in path else 0
    of_audited_batch = 3 if dropout else 2  # without dropout, the compared run counts
    assert list(map(len, calls)) == [2 + of_audited_batch + with_more_padding, of_audited_batch, *[1] * 18]


def test_the_audit_after_the_first_update_takes_a_quarter_of_a_large_batch(monkeypatch):
    monkeypatch.setattr(parts, "_BRIEF_WORK", 0)
    calls, schedule = calls_by_batch(wide(), next_token, [texts()] * 2)
    assert calls == [[2, 2, 12, 2, 2, 12], [3, 3, 12]]
    assert schedule.audit.share == 0.25


def test_microbatches_that_save_much_memory_begin_with_the_first_such_batch_and_stay():
    model = wide()
    with wavelet.Wavelet(model, None, next_token) as engine:
        assert_plain(engine, model, next_token, texts(), path="whole skipping")
        assert engine.schedule.reason == "microbatches would not be faster"
        assert not engine.runtime.chooser.splitter.num_checks
        assert_plain(engine, model, next_token, texts(size=64, longest=40), path={"split skipping", "split trimmed"})
        assert_plain(engine, model, next_token, texts(), path={"split skipping", "split trimmed"})


def test_the_first_large_batch_skips_although_a_small_one_came_before():
    cost.MIN_WORK = 1e5
    model = wide()
    model.unused = torch.nn.Linear(1000, 1200)  # so that only a check shows how little work a batch has
    with wavelet.Wavelet(model, None, next_token) as engine:
        assert_plain(engine, model, next_token, texts(size=6, longest=10), path="whole")
        assert engine.runtime.chooser.fast_paths.skipper.num_checks == 1
        assert_plain(engine, model, next_token, texts(size=32), path="whole skipping")


def test_a_batch_that_only_skipping_could_speed_up_says_why_it_does_not_skip(monkeypatch):
    def reads_padding(model, batch):
        return logits(model, batch).square().mean()

    monkeypatch.setattr(cost.Cost, "max_microbatches", lambda *_: 1)
    model = wide()
    with wavelet.Wavelet(model, None, reads_padding) as engine:
        for seed in range(3):
            assert_plain(engine, model, reads_padding, texts(seed), path="whole")
            assert "too small" not in engine.schedule.reason
            assert "activations that would be skipped, such as those of the padding" in str(engine.schedule)


def test_a_batch_that_is_too_small_to_split_and_has_nothing_to_skip_is_called_too_small(monkeypatch):
    monkeypatch.setattr(cost.Cost, "max_microbatches", lambda *_: 1)
    model = wide()
    with wavelet.Wavelet(model, None, next_token) as engine:
        for seed in range(3):
            assert_plain(engine, model, next_token, texts(seed, padding="none"), path="whole")
            assert "too small" in engine.schedule.reason


def test_padding_that_is_not_skipped_is_trimmed():
    model = wide()
    with wavelet.Wavelet(model, None, next_token, skip=False) as engine:
        assert_plain(engine, model, next_token, texts(), path="split trimmed")


def batch_of(rank):
    return texts(rank, longest=6 + 8 * rank)


def train(rank, size):
    cost.MIN_WORK, cost._SATURATING = SMALL_WORK, 0
    model = wide()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    with wavelet.Wavelet(model, optimizer, masked_mean) as engine:
        engine.step(texts(rank, padding="none"))  # in which samples and tokens give the same weights
        optimizer.param_groups[0]["lr"] = 1.0
        engine.step(batch_of(rank))
    return [parameter.detach() for parameter in model.parameters()], path_of(engine.schedule)


@pytest.mark.distributed
def test_ranks_with_whole_batches_are_weighed_by_what_their_loss_is_a_mean_over():
    model = wide()
    masked_mean(model, joined([batch_of(0), batch_of(1)])).backward()
    wanted = [torch.zeros_like(weight) if weight.grad is None else weight.grad for weight in model.parameters()]
    gradients(model)
    for weights, path in run(train, 2):
        assert path == "whole skipping"
        changes = [before.detach() - after for before, after in zip(model.parameters(), weights, strict=True)]
        assert_close(changes, wanted, 1e-4)
