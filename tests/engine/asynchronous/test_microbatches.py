"""Trimmed microbatches under the asynchronous rules and the strategies, against the same runs without them."""

from contextlib import nullcontext

import pytest
import torch

import wavelet
from tests.exchange.ranks import run
from tests.support import models
from tests.support.logs import Log
from tests.support.texts import Text, assert_close, classify, next_token, pooled, schedule_as_large, texts
from wavelet.batch import cost
from wavelet.exchange.compression.gradients import Coarse

RULES = ("predicted", "neighbour", "delayed")
NO_FAST_PATH = dict.fromkeys(("skip", "fast_dropout", "channels_last", "fast_attention", "fast_products"), False)


@pytest.fixture(autouse=True)
def _large(monkeypatch):
    monkeypatch.setattr(cost, "MIN_WORK", 0)
    monkeypatch.setattr(cost, "MAX_MICROBATCHES", 3)


def make(model, loss=next_token, **options):
    return wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5), loss, **options)


def train(loss, rank, reentrant=None, **options):
    """Return the weights, the steps, the last schedule, and the number of padded tokens that were trained on."""
    model, tokens = Text(depth=1, reentrant=reentrant), Log()

    def counting(model, batch):
        tokens.append(0 if engine.checking else batch["ids"].numel())
        return loss(model, batch)

    with make(model, counting, **options) as engine:
        steps = [engine.step(texts(10 * step + rank, prompts=True)) for step in range(5)]
    return models.trained_weights(model), steps, engine.schedule, sum(tokens)


def compare(loss=next_token, rank=0, microbatches=3, **options):
    options["skip"] = False  # so that the microbatches are trimmed
    wanted, whole_steps, whole, all_tokens = train(loss, rank, microbatches=1, **options)
    found, steps, schedule, tokens = train(loss, rank, microbatches=microbatches, **options)
    assert_close(found, wanted, 1e-6)
    assert not whole.trimmed
    for step, other in zip(steps, whole_steps, strict=True):
        assert step.loss == pytest.approx(other.loss, rel=1e-5)
        torch.testing.assert_close(step.outputs, other.outputs)
    return found, schedule, tokens / all_tokens


def with_outputs(model, batch):
    return {"loss": classify(model, batch), "pooled": pooled(model, batch)}


def with_weight(model, batch):
    count = batch["labels"][:, 1:].ne(-100).sum()
    return {"loss": next_token(model, batch, "sum") / count.clamp(min=1), "weight": count}


@pytest.mark.parametrize(
    ("update", "options"),
    [
        *((rule, {"microbatches": "auto"}) for rule in RULES),
        ("predicted", {"loss": with_outputs}),
        ("predicted", {"loss": with_weight, "accumulate": 3}),
        ("neighbour", {"accumulate": 2, "clip_grad_norm": 0.5}),
        ("neighbour", {"reentrant": False}),
        ("delayed", {"waves": 1, "reentrant": True}),
        ("delayed", {"grad_scaler": torch.amp.GradScaler("cpu")}),
    ],
)
def test_a_rule_trains_the_same_on_fewer_tokens(update, options):
    _, schedule, tokens = compare(update=update, **options)
    assert schedule.name == "asynchronous" and schedule.trimmed and schedule.microbatches > 1
    assert tokens < 0.95


def test_trimming_can_be_turned_off():
    _, schedule, tokens = compare(update="predicted", trim=False)
    assert (schedule.microbatches, schedule.trimmed, tokens) == (6, False, 1)


@pytest.mark.parametrize("options", [{}, NO_FAST_PATH], ids=["default", "no fast path"])
@pytest.mark.filterwarnings("error:var")
def test_a_loss_that_couples_samples_runs_whole(options):
    def coupled(model, batch):
        return classify(model, batch) + pooled(model, batch).var(0).mean()

    if options:  # a batch that is checked gets all threads, and another number of them rounds differently
        torch.set_num_threads(1)
    found = []
    for microbatches in (1, "auto"):
        model = Text(depth=1)
        with make(model, coupled, update="neighbour", microbatches=microbatches, **options) as engine:
            for step in range(5):
                engine.step(texts(step))
                assert engine.schedule.microbatches == 1
        found.append(models.trained_weights(model))
    assert "couples its samples" in engine.schedule.reason
    assert (engine.schedule.computed < 1) == (not options)
    assert_close(*found, 0 if options else 1e-6)


def test_a_number_splits_batch_norm_with_a_warning():
    for microbatches, count in (("auto", 1), (2, 2)):
        with make(models.mlp(), models.loss, update="delayed", microbatches=microbatches) as engine:
            with pytest.warns(UserWarning, match="was asked for") if count > 1 else nullcontext():
                engine.step(models.batches(1)[0])
        assert engine.schedule.microbatches == count and "BatchNorm" in engine.schedule.reason


def resume(rank, size, update, folder, is_default):
    if size > 1 and is_default:
        schedule_as_large()
    options = {} if is_default else {"skip": False}
    found, checks = [], []
    for start in (0, 3):
        with (
            make(model := Text(depth=1, dropout=0.2), update=update, microbatches=3, **options) as engine,
            wavelet.Checkpoints(folder) as checkpoints,
        ):
            if start:
                checkpoints.load(engine=engine)
            for step in range(start, 6):
                engine.step(texts(10 * step + rank, 12 + 2 * rank))
                assert (engine.schedule.computed < 1) == is_default
                if step == 2:
                    checkpoints.save(3, engine=engine)
                    checks.append(engine.runtime.rehearsals.num_checks)
        assert engine.schedule.trimmed
        checks.append(engine.runtime.rehearsals.num_checks)
        found.append(models.trained_weights(model))
    models.assert_same(*found)
    until_saved, in_all, resumed = checks
    assert until_saved and resumed == in_all - until_saved


with_and_without_defaults = pytest.mark.parametrize("is_default", [True, False], ids=["default", "only trimming"])


@with_and_without_defaults
@pytest.mark.parametrize("update", RULES)
def test_resuming_is_bitwise(update, is_default, tmp_path):
    resume(0, 1, update, tmp_path, is_default)


@pytest.mark.distributed
@with_and_without_defaults
def test_each_rank_resumes_with_its_own_checks(is_default, tmp_path):
    run(resume, 2, "neighbour", tmp_path, is_default)


@pytest.mark.parametrize("options", [{"budget": "2x"}, {"compile": True}])
def test_unsupported_combinations_raise(options):
    with pytest.raises(ValueError, match="does not support microbatches= with"):
        make(Text(), update="neighbour", microbatches="auto", **options)


def test_ddp_raises_since_it_expects_one_backward(group_of_one):
    with pytest.raises(ValueError, match="microbatches= with DDP"):
        make(torch.nn.parallel.DistributedDataParallel(Text()), update="delayed", waves=1, microbatches="auto")


def compare_on_ranks(rank, size, cases):
    cost.MIN_WORK, cost.MAX_MICROBATCHES = 0, 3 + rank
    # Send predictions exactly: their rounding to 4 bits depends on the order in which gradients fill the buckets.
    Coarse.largest = lambda self, gradient: torch.ones(1)
    Coarse.pack = lambda self, gradient, scale: gradient / scale
    Coarse.unpack = lambda self, gradient, total, scale: gradient.copy_(total * scale)
    return [compare(rank=rank, **case) for case in cases]


@pytest.mark.distributed
def test_rules_and_strategies_train_the_same_on_two_ranks(every_nth):
    strategies = ("LocalSGD(period=2)", "DreamDDP(period=2, measure=False)", "DiLoCo(period=2)")
    cases = [
        *({"exchange": each, "microbatches": "auto"} for each in strategies),
        *({"update": rule, "exchange": "AllReduce(bucket_mb=0.001)", "microbatches": "auto"} for rule in RULES),
        {"update": "neighbour", "exchange": strategies[1]},
    ]
    cases = every_nth(2, cases)
    for case, first, second in zip(cases, *run(compare_on_ranks, 2, cases), strict=True):
        models.assert_same(first[0], second[0])
        for _, schedule, tokens in (first, second):
            assert schedule.trimmed and schedule.microbatches > 1 and tokens < 0.95, case
