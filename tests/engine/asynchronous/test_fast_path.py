"""The asynchronous rules with skipping and the kernels, against the serial oracle, on one rank and on two."""

import copy
import os
import signal
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.exchange import ranks
from tests.support import models, oracle
from tests.support.logs import Log
from tests.support.texts import WORDS, Text, assert_close, classify, logits, next_token, schedule_as_large, texts
from wavelet._utils._torch.distributed import default_store
from wavelet.batch import cost
from wavelet.exchange.compression.gradients import Coarse

pytestmark = pytest.mark.usefixtures("large_models")
RULES = "neighbour", "predicted", "delayed"
NUM_STEPS, ODD_STEP = 7, 4
NUM_ROWS = 2**15
sgd = partial(torch.optim.SGD, lr=0.1, momentum=0.5)


class LargeTable(Text):
    """It has an embedding that is sent by rows."""

    def __init__(self, **options):
        super().__init__(depth=1, **options)
        self.positions = nn.Embedding(NUM_ROWS, 16)


def convolutional():
    torch.manual_seed(0)
    layers = nn.Conv2d(3, 32, 3, padding=1), nn.BatchNorm2d(32), nn.SiLU(), nn.Conv2d(32, 32, 3, padding=1)
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten())


def images(seed):
    generator = torch.Generator().manual_seed(seed)
    return {"pixels": torch.randn(9, 3, 12, 12, generator=generator), "classes": torch.arange(9)}


def classify_images(model, batch):
    return F.cross_entropy(model(batch["pixels"]), batch["classes"])


def marked_texts(seed, *, is_odd=False):
    return {**texts(seed, 13), "leak": torch.full((13,), float(is_odd))}


def leaking(model, batch):
    """The same lines run for all batches, and only the values of ``leak`` decide whether one reads its padding."""
    weights = (batch["attention_mask"] + batch["leak"][:, None])[..., None]
    return F.cross_entropy((logits(model, batch) * weights).sum(1) / 10, batch["classes"])


def make(model, loss, optimizer=sgd, **options):
    return wavelet.Wavelet(model, optimizer(model.parameters()), loss, **options)


def train(model, loss, batches, **options):
    """Return the weights, and the schedule and the loss of each batch."""
    model, schedules, losses = copy.deepcopy(model), [], []
    with make(model, loss, **options) as engine:
        for batch in batches:
            losses.append(engine.step(batch).loss)
            schedules.append(engine.schedule)
    return models.trained_weights(model), schedules, losses


def serial(model, loss, batches_of_ranks, update, optimizer=sgd, waves=2, **options):
    names = list(batches_of_ranks[0][0])
    tuples = [[tuple(batch.values()) for batch in batches] for batches in batches_of_ranks]

    def of_tuple(model, batch):
        return loss(model, dict(zip(names, batch, strict=True)))

    with mock.patch.object(oracle, "coarse_mean", lambda sums, shares, _: oracle.divided(oracle.added(sums), shares)):
        return oracle.train_ranks(model, optimizer, of_tuple, tuples, rule=update, waves=waves, **options)


def assert_same_updates(model, found, wanted):
    moves = ([new - old for new, old in zip(side, model.parameters(), strict=True)] for side in (found, wanted))
    assert_close(*moves, 1e-4)


def assert_skip(schedules):
    assert all(schedule.computed < 1 and schedule.overlap == "exchange" for schedule in schedules), schedules


@pytest.mark.parametrize("options", [{}, {"accumulate": 3}, {"waves": 3}], ids=str)
@pytest.mark.parametrize("update", RULES)
def test_a_rule_skips_padding(update, options):
    model, batches = Text(depth=1), list(map(marked_texts, range(NUM_STEPS)))
    found, schedules, _ = train(model, classify, batches, update=update, **options)
    assert_skip(schedules)
    assert_same_updates(model, found, serial(model, classify, [batches], update, **options))


@pytest.mark.parametrize("update", RULES)
def test_a_rule_has_the_image_kernels_and_passes_the_statistics_on(update):
    fast, paper, batches = convolutional(), convolutional(), list(map(images, range(NUM_STEPS)))
    for model, options in ((paper, {"microbatches": 1}), (fast, {})):
        with make(model, classify_images, update=update, **options) as engine:
            for batch in batches:
                engine.step(batch)
                assert ("fast convolutions" in engine.schedule.rewritten) == (model is fast)
                assert engine.schedule.overlap == ("exchange" if model is fast else "backward")
    wanted = serial(convolutional(), classify_images, [batches], update)
    assert_same_updates(convolutional(), models.trained_weights(fast), wanted)
    torch.testing.assert_close(list(fast.buffers()), list(paper.buffers()))


@pytest.mark.parametrize("options", [{}, {"microbatches": 1, "skip": True}], ids=str)
def test_the_parts_of_a_batch_count_by_their_targets_under_either_schedule(options):
    def scaled(model, batch):
        return next_token(model, batch) * 0.5

    model, batches = Text(depth=1), [texts(seed, prompts=True) for seed in range(NUM_STEPS)]
    batches[ODD_STEP]["labels"][oracle.taken_by(2, 12)[0]] = -100
    wanted, _, wanted_losses = train(model, scaled, batches, update="predicted", microbatches=1)
    found, schedules, losses = train(model, scaled, batches, update="predicted", **options)
    assert_skip(schedules[:ODD_STEP])
    assert_same_updates(model, found, wanted)
    assert losses == pytest.approx(wanted_losses, rel=1e-5)


def test_the_first_checks_run_once_for_all_waves():
    with make(Text(depth=1), classify, update="neighbour", waves=3, microbatches=2) as engine:
        engine.step(texts())
        first = engine.runtime.rehearsals.num_checks
        for _ in range(2):
            engine.step(texts())
            assert_skip([engine.schedule])
        assert engine.runtime.rehearsals.num_checks == first > 0


def test_the_fast_path_has_all_threads_and_cores():
    def resources():
        return torch.get_num_threads(), os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else None

    def loss(model, batch):
        seen.append(resources())
        return classify(model, batch)

    before, seen = resources(), Log()
    _, schedules, _ = train(Text(depth=1), loss, map(texts, range(6)), update="delayed", microbatches=1, skip=True)
    assert_skip(schedules)
    assert seen[-1] == seen[-2] == before == resources()


def test_a_network_that_is_too_small_to_split_gets_the_kernels(monkeypatch):
    model, batches = convolutional(), list(map(images, range(4)))
    monkeypatch.setattr("wavelet.engine.runner.context.BatchContext.is_tiny", True)
    found, schedules, _ = train(model, classify_images, batches, update="neighbour")
    assert all("fast convolutions" in schedule.rewritten for schedule in schedules), schedules
    assert_same_updates(model, found, serial(model, classify_images, [batches], "neighbour"))


def test_a_loss_may_reach_the_original_model_and_its_state_advances_once():
    original, calls = convolutional(), []

    def loss(model, batch):
        calls.append(len(original))
        return classify_images(model, batch)

    with make(original, loss, update="neighbour") as engine:
        for seed in range(4):
            engine.step(images(seed))
            assert "fast convolutions" in engine.schedule.rewritten
    assert len(calls) == 4


def test_an_error_in_the_loss_costs_neither_the_training_nor_the_fast_path():
    model, batches = Text(depth=1), list(map(texts, range(NUM_STEPS)))
    wanted = serial(model, classify, [batches], "neighbour", accumulate=2)
    with make(model, classify, update="neighbour", accumulate=2) as engine:
        for number, batch in enumerate(batches):
            if number == 3:
                with pytest.raises(IndexError):
                    engine.step({**batch, "classes": batch["classes"] + WORDS})
            engine.step(batch)
    assert_skip([engine.schedule])
    assert_same_updates(Text(depth=1), models.trained_weights(model), wanted)


def test_a_trained_tensor_outside_the_model_is_still_refused():
    scale = nn.Parameter(torch.ones(()))
    with pytest.raises(ValueError, match="is not in the model"):
        train(Text(depth=1), lambda model, batch: classify(model, batch) * scale, [texts()], update="neighbour")


@pytest.mark.parametrize(("options", "is_fused"), [({}, True), ({"fused": False}, None), ({"microbatches": 1}, None)])
def test_a_large_model_gets_the_fused_step(monkeypatch, options, is_fused):
    monkeypatch.setattr("wavelet.waves.rules.rule._MIN_FUSED_ELEMENTS", 0)
    model, seen, batches = Text(depth=1), Log(), list(map(texts, range(4)))
    adam = partial(torch.optim.AdamW, eps=1e-4)
    wanted, optimizer = serial(model, classify, [batches], "neighbour", adam), adam(model.parameters())
    optimizer.register_step_pre_hook(lambda stepped, *_: seen.append(stepped.param_groups[0]["fused"]))
    with wavelet.Wavelet(model, optimizer, classify, update="neighbour", **options) as engine:
        engine.step_many(batches)
    assert engine.schedule.overlap == ("backward" if "microbatches" in options else "exchange")
    assert set(seen) == {is_fused}
    assert optimizer.param_groups[0]["fused"] is None
    assert_same_updates(Text(depth=1), models.trained_weights(model), wanted)


def send_predictions_exactly():
    """Their rounding to 4 bits would turn a last bit into a whole step."""
    Coarse.largest = lambda self, gradient: torch.ones(1)
    Coarse.pack = lambda self, gradient, scale: gradient / scale
    Coarse.unpack = lambda self, gradient, total, scale: gradient.copy_(total * scale)


def batches_of(rank):
    """Rank 1 has a batch that reads its padding, and one batch fewer."""
    return [marked_texts(10 * step + rank, is_odd=(rank, step) == (1, ODD_STEP)) for step in range(NUM_STEPS - rank)]


def table_model(*, only_table):
    model = LargeTable().requires_grad_(not only_table)
    model.positions.requires_grad_()
    return model


def train_on_rank(rank, size, update, plain_rank, only_table):
    schedule_as_large()
    send_predictions_exactly()
    if rank == plain_rank:
        cost.MIN_WORK = 1e12
    with mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce) as sent:
        weights, schedules, _ = train(
            table_model(only_table=only_table), leaking, batches_of(rank), update=update, microbatches=1, skip=True
        )
    return weights, schedules, max(call.args[0].numel() for call in sent.call_args_list)


@pytest.mark.distributed
@pytest.mark.parametrize("update", RULES)
def test_two_ranks_agree_with_the_oracle_whatever_schedule_each_has(update):
    cases = [(update, None, False), (update, 0, False), (update, None, True)]
    for (_, plain_rank, only_table), results in zip(cases, ranks.run_all(train_on_rank, 2, cases), strict=True):
        model = table_model(only_table=only_table)
        models.assert_same(results[0][0], results[1][0])
        assert_same_updates(model, results[0][0], serial(model, leaking, [batches_of(0), batches_of(1)], update))
        for rank, (_, schedules, most_sent) in enumerate(results):
            assert most_sent < 2 * NUM_ROWS, "the table has 16 columns"
            if rank == plain_rank:
                assert {schedule.overlap for schedule in schedules} == {"backward"}
            else:
                assert_skip(schedules[:ODD_STEP])


def run_ahead(rank, size):
    schedule_as_large()
    with make(Text(depth=1), classify, update="neighbour") as engine:
        engine.step_many([texts()] * 4)
        engine.drain()
        if rank == 1:
            dist.barrier()
        first, _ = engine.step_many([texts()] * 2)
        was_done = first.done
        if rank == 0:
            dist.barrier()
    return was_done, engine.schedule


@pytest.mark.distributed
def test_a_batch_is_computed_while_the_gradient_before_it_waits_for_another_rank():
    (was_done, schedule), _ = ranks.run(run_ahead, 2)
    assert not was_done
    assert_skip([schedule])
    assert "one wave computes while another exchanges" in str(schedule)


def read_norm_in_loss(rank, size):
    """Rank 0's last update can only begin once its next loss has."""
    schedule_as_large()
    steps, norms = Log(), Log()

    def loss(model, batch):
        if rank == 0 and len(steps) == NUM_STEPS - 1:
            store.set("in the loss", "")
            norms.append(steps[-1].grad_norm)
        return classify(model, batch)

    store = default_store()
    with make(Text(depth=1), loss, update="delayed", clip_grad_norm=1, after_update=lambda _: None) as engine:
        for number in range(NUM_STEPS):
            if rank == 1 and number == NUM_STEPS - 2:
                store.wait(["in the loss"])
            steps.append(engine.step(texts()))
    assert_skip([engine.schedule])
    return set(norms), steps[-2].grad_norm


@pytest.mark.distributed
def test_a_loss_may_wait_for_an_update_that_has_a_hook():
    (in_loss, norm), _ = ranks.run(read_norm_in_loss, 2)
    assert in_loss == {norm}


def resume(rank, size, update, folder):
    schedule_as_large()
    found = []
    for start in (0, 3):
        model = LargeTable(dropout=0.2)
        with make(model, next_token, update=update) as engine, wavelet.Checkpoints(folder / update) as checkpoints:
            if start:
                checkpoints.load(engine=engine)
            for step in range(start, NUM_STEPS):
                engine.step(texts(10 * step + rank))
                assert_skip([engine.schedule])
                if step == 2:
                    checkpoints.save(3, engine=engine)
        found.append(models.trained_weights(model))
    models.assert_same(*found)


@pytest.mark.parametrize("update", RULES)
def test_one_rank_resumes_bit_for_bit(update, tmp_path):
    resume(0, 1, update, tmp_path)


@pytest.mark.distributed
def test_two_ranks_resume_bit_for_bit(tmp_path):
    ranks.run_all(resume, 2, [(update, tmp_path) for update in RULES])


def train_until_killed(rank, size, folder):
    schedule_as_large()
    with pytest.raises(wavelet.ExchangeError) as raised, make(LargeTable(), classify, update="neighbour") as engine:
        for step in range(3 * NUM_STEPS):
            engine.step(texts(step))
            assert_skip([engine.schedule])
            if (rank, step) == (1, ODD_STEP):
                os.kill(os.getpid(), signal.SIGKILL)
    (folder / "error").write_text(str(raised.value))
    os._exit(1)


@pytest.mark.distributed
def test_a_killed_rank_ends_the_job(tmp_path):
    with ranks.started(train_until_killed, 2, tmp_path) as (_, processes):
        printed = processes[0].communicate()[0]
    assert "rank 1" in (tmp_path / "error").read_text(), printed


def test_a_tensor_attribute_carries_state_from_batch_to_batch():
    def loss(model, batch):
        model.count = model.count + 1
        counts.append(model.count.item())
        return classify(model, batch)

    model, counts = Text(depth=1), []
    model.count = torch.zeros(())
    assert_skip(train(model, loss, map(texts, range(6)), update="neighbour")[1])
    assert counts == [1, 2, 3, 4, 5, 6]
