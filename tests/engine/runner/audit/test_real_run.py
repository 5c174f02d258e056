"""An audit replaces the runs that would only repeat its own: the real attempt's twin, and a part of the check."""

import pytest
import torch
from torch import nn

import wavelet
from tests.exchange import ranks
from tests.support.texts import (
    Text,
    assert_close,
    assert_plain,
    classify,
    gradients,
    logits,
    next_token,
    schedule_as_large,
    texts,
)
from wavelet.engine.runner.audit import real_run
from wavelet.optimizations.microbatches.check import Check

SKIPPING = {"microbatches": 1, "skip": True}
WITHOUT_KERNELS = dict.fromkeys(("skip", "channels_last", "fast_convolutions", "fast_dropout", "fast_products"), False)
SIZE = 12


@pytest.fixture
def commits(monkeypatch):
    """For each real attempt that was compared, whether it has counted."""
    found = []
    commit_if_equal = real_run.commit_if_equal

    def counted(*args):
        difference = commit_if_equal(*args)
        found.append(difference is not None)
        return difference

    monkeypatch.setattr(real_run, "commit_if_equal", counted)
    return found


@pytest.fixture
def whole_checks(monkeypatch):
    """An entry for each time that a check has run the whole batch, or samples with more padding."""
    found = []
    for compare in (Check.compare_losses, Check.compare_with_more_padding):
        monkeypatch.setattr(Check, compare.__name__, lambda *args, compare=compare: found.append(1) or compare(*args))
    return found


def sizes_of_calls(model):
    """Nothing restores what only a hook reaches."""
    sizes = []
    model.register_forward_pre_hook(lambda _, args: sizes.append(len(args[0])))
    return sizes


def test_an_audited_batch_runs_twice_and_last():
    model = Text(depth=1)
    sizes = sizes_of_calls(model)
    with wavelet.Wavelet(model, None, next_token, **SKIPPING) as engine:
        assert_plain(engine, model, next_token, texts(), path="whole skipping")
    sizes.pop()  # the plain loop of this test
    assert sizes.count(SIZE) == 2
    assert sizes[-1] == SIZE
    assert (engine.schedule.audit.batch, engine.schedule.audit.share) == (0, 1.0)


def weighted(model, batch):
    return {"loss": next_token(model, batch), "weight": int((batch["labels"][:, 1:] != -100).sum())}


@pytest.mark.parametrize("options", [SKIPPING, {"microbatches": 3, "skip": True}])
@pytest.mark.parametrize("loss", [next_token, weighted])
def test_it_has_the_bits_of_a_batch_without_an_audit(options, loss, commits):
    weights = []
    for audit in (1, None):
        model = Text(depth=1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with wavelet.Wavelet(model, optimizer, loss, accumulate=2, audit=audit, **options) as engine:
            for seed in range(4):
                engine.step(texts(seed))
        weights.append(model.state_dict())
    torch.testing.assert_close(*weights, rtol=0, atol=0)
    assert commits == 4 * [True]


def reads_padding_in_large_batches(model, batch):
    """The few samples with more padding do not show it."""
    largest = logits(model, batch).detach().abs().max()
    return classify(model, batch) * largest ** (len(batch["ids"]) == SIZE)


def test_a_real_attempt_that_differs_is_undone(commits):
    model, calls = Text(depth=1), []

    def loss(model, batch):
        calls.append(1)
        return reads_padding_in_large_batches(model, batch)

    reads_padding_in_large_batches(model, texts()).backward()
    wanted = [None if weight.grad is None else 2 * weight.grad for weight in model.parameters()]
    with wavelet.Wavelet(model, None, loss, **SKIPPING) as engine:
        engine.backward(texts())
    assert_close(gradients(model), wanted)
    assert (commits, calls) == ([False], [1])


@pytest.mark.parametrize("hazard", ["edited batch", "earlier gradient", "outside tensor"])
def test_an_attempt_that_could_not_be_undone_is_not_the_compared_one(hazard, commits, monkeypatch):
    monkeypatch.setattr(real_run.Baseline, "is_within_tolerance", lambda *_: False)
    torch.manual_seed(0)
    is_edited = hazard == "edited batch"
    model = nn.Sequential(nn.Conv2d(32, 32, 3, padding=1), nn.BatchNorm2d(32), nn.ReLU(), nn.Conv2d(32, 32, 1))
    outside = nn.Linear(16, 16).requires_grad_(hazard == "outside tensor")
    both, images = nn.Sequential(model, outside), torch.randn(4, 32, 16, 16)

    def loss(model, images):
        return outside(model(images.square_() if is_edited else images)).square().mean()

    def gradients_after(backward):
        if hazard == "earlier gradient":
            loss(model, images).backward()
        backward(images.clone())
        return gradients(both)

    with wavelet.Wavelet(model, None, loss, **(WITHOUT_KERNELS if is_edited else {})) as engine:
        assert_close(gradients_after(engine.backward), gradients_after(lambda images: loss(model, images).backward()))
    assert engine.schedule.audit.share == 1
    assert not commits


def test_a_budget_has_no_room_for_the_comparison_beside_a_step(commits):
    with wavelet.Wavelet(Text(depth=1), None, next_token, budget="1GiB") as engine:
        engine.backward(texts())
    assert engine.schedule.audit.share == 1
    assert not commits


def accumulate_on_rank(rank, size):
    schedule_as_large()
    model, commits = Text(depth=1), []
    real_run.commit_if_equal = lambda *_: commits.append(1)
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters()), next_token, accumulate=2, **SKIPPING) as engine:
        for seed in range(2):
            engine.step(texts(seed + rank))
    return engine.schedule.audit.share, commits


@pytest.mark.distributed
def test_a_rank_repeats_no_real_attempt_whose_collectives_the_others_may_have_met():
    assert ranks.run(accumulate_on_rank, 2) == 2 * [(1, [])]


def test_a_write_that_only_the_sandbox_undoes_happens_once():
    model, count = Text(depth=1), torch.zeros(())

    def count_large_batch(_, args):
        if len(args[0]) == SIZE:
            count.add_(1)

    model.register_forward_pre_hook(count_large_batch)
    with wavelet.Wavelet(model, None, reads_padding_in_large_batches, **SKIPPING) as engine:
        engine.backward(texts())
    assert count == 2  # the loss calls the model twice


def test_an_audit_of_a_later_batch_leaves_the_bits_of_a_convolutional_network(commits):
    found = []
    for audit in (1, 100):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Conv2d(32, 32, 3, padding=1), nn.BatchNorm2d(32), nn.ReLU(), nn.Conv2d(32, 32, 1))
        with wavelet.Wavelet(model, None, lambda model, images: model(images).square().mean(), audit=audit) as engine:
            for _ in range(2):
                model.zero_grad()
                engine.backward(torch.randn(4, 32, 16, 16))
        assert "fast convolutions" in engine.schedule.rewritten
        assert model[1].num_batches_tracked == 2
        found.append(gradients(model))
    torch.testing.assert_close(*found, rtol=0, atol=0)
    assert commits == [True, True]


def test_a_program_that_asks_whether_a_call_counts_gets_no_outliers_in_that_call(commits):
    model, largest = Text(depth=1), []
    with wavelet.Wavelet(model, None, next_token, **SKIPPING) as engine:
        model.register_forward_hook(lambda *args: None if engine.checking else largest.append(args[2].abs().max()))
        engine.backward(texts())
    assert engine.schedule.computed < 1
    assert not commits


@pytest.mark.parametrize("way", ["returned", "kept"])
def test_logits_that_outlive_the_call_hold_no_outliers(way):
    model, kept = Text(depth=1), {}

    def loss(model, batch):
        scores = logits(model, batch)
        result = {"loss": (scores.square() * batch["attention_mask"][..., None]).sum()}
        (kept if way == "kept" else result)["scores"] = scores.detach()
        return result

    with wavelet.Wavelet(model, None, loss, **SKIPPING) as engine:
        outputs = engine.backward(texts()).outputs
    assert engine.schedule.computed < 1
    assert (kept or outputs)["scores"].abs().max() <= 1.001 * logits(model, texts()).abs().max()


def test_an_alarm_that_only_the_outliers_set_off_does_not_count():
    model, alarms = Text(depth=1), []
    limit = 1.5 * logits(model, texts()).abs().max().item()

    def loss(model, batch):
        scores = logits(model, batch)
        if scores.detach().abs().max() > limit:
            alarms.append("overflow")
        return (scores.square() * batch["attention_mask"][..., None]).sum()

    with wavelet.Wavelet(model, None, loss, **SKIPPING) as engine:
        engine.backward(texts())
    assert engine.schedule.computed < 1
    assert not alarms


class Recurrent(Text):
    def __init__(self):
        super().__init__(depth=1)
        self.rnn = nn.GRU(23, 23, 2, batch_first=True, dropout=0.5)

    def forward(self, ids, mask):
        return self.rnn(super().forward(ids, mask))[0]


@pytest.mark.parametrize("build", [lambda: Text(depth=1, dropout=0.1), Recurrent], ids=["functional", "inside"])
def test_no_run_is_wasted_on_a_model_with_dropout(build, commits):
    with wavelet.Wavelet(build(), None, next_token, microbatches=2) as engine:
        engine.backward(texts())
    assert engine.schedule.audit.batch == 0
    assert not commits


def test_the_first_check_leaves_the_whole_batch_to_the_audit(whole_checks):
    model = Text(depth=1)
    with wavelet.Wavelet(model, None, next_token, skip=False) as engine:
        for seed in range(2):
            assert_plain(engine, model, next_token, texts(seed), path="split trimmed")
    assert not whole_checks


def with_faint_term_in_large_batches(model, batch):
    loss = classify(model, batch)
    return loss + 1e-12 * logits(model, batch)[:, 0].mean(0).square().sum() if len(batch["ids"]) == SIZE else loss


def with_draw_in_large_batches(model, batch):
    is_mixed = len(batch["ids"]) == SIZE and torch.rand(()) < 1e-6
    return classify(model, {**batch, "classes": batch["classes"].flip(0)} if is_mixed else batch)


def with_other_labels_in_large_batches(model, batch):
    return classify(model, {**batch, "classes": batch["classes"].flip(0)} if len(batch["ids"]) == SIZE else batch)


@pytest.mark.parametrize(
    "loss", [with_faint_term_in_large_batches, with_draw_in_large_batches, with_other_labels_in_large_batches]
)
def test_what_only_the_whole_batch_does_is_found_even_if_the_values_match(loss):
    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss, skip=False) as engine:
        assert_plain(engine, model, loss, texts(), path="whole")
    assert "audit" not in engine.schedule.reason


def test_the_check_is_completed_if_the_audit_cannot_be_made(monkeypatch):
    def run_out_of_disk(*_, **__):
        raise OSError("the disk is full")

    monkeypatch.setattr("wavelet.engine.runner.audit.baseline.run_plainly", run_out_of_disk)
    model, loss = Text(depth=1), with_other_labels_in_large_batches
    # Each would wait for an audit, and so have the batch chosen again anyway.
    off = dict.fromkeys(("skip", "fast_dropout", "fast_attention", "fast_products"), False)
    with wavelet.Wavelet(model, None, loss, **off) as engine:
        assert_plain(engine, model, loss, texts(), path="whole")
