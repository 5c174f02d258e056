"""Each rank audits alone, so none waits for another."""

from unittest import mock

import pytest
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional as F

import wavelet
from tests.exchange.ranks import run, run_all
from tests.support.texts import Text, assert_close, gradients, path_of, pooled, schedule_as_large, texts
from wavelet.optimizations.skipping import rows

from .test_faults import late_mixup, scaled

pytestmark = pytest.mark.distributed


def on_ranks(rank, size, is_ddp):
    """Only rank 1 begins to mix its samples, so it audits more often than rank 0."""
    schedule_as_large()
    model, now = Text(), {"weight": 0.0}
    del model.unused
    wrapped = nn.parallel.DistributedDataParallel(model) if is_ddp else model
    with (
        mock.patch("wavelet.engine.runner.audit.baseline.warn"),
        wavelet.Wavelet(wrapped, None, late_mixup(now), audit=1) as engine,
    ):
        for step in range(2):
            model.zero_grad()
            now["weight"] = 0.5 * step * rank
            engine.backward(texts(rank))
    return gradients(model), path_of(engine.schedule)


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


def of_step(step, rank):
    def loss(model, batch):
        features = pooled(model, batch)
        if step() == 2 and rank == 1:
            features = features * batch["attention_mask"][:, :1]
        return F.cross_entropy(features, batch["classes"])

    return loss


def on_shards(rank, size, options, has_fault):
    """Only rank 1 runs a new line at the last step, or skips wrongly at it."""
    schedule_as_large()
    model, step, audits = Text(), 0, []
    del model.unused
    for module in (*model.layers, model):
        fully_shard(module)
    with (
        mock.patch("wavelet.engine.runner.audit.baseline.warn") as warn,
        mock.patch.object(rows.TokenRows, "unpacked", rows.TokenRows.unpacked),
        wavelet.Wavelet(model, None, of_step(lambda: step * (not has_fault), rank), **options) as engine,
    ):
        for step in range(3):
            model.zero_grad()
            if has_fault and (step, rank) == (2, 1):
                rows.TokenRows.unpacked = scaled(rows.TokenRows.unpacked)
            engine.backward(texts(rank))
            audits.append(engine.schedule.audit and engine.schedule.audit.batch)
    return [each.grad.full_tensor() for each in model.parameters()], audits, path_of(engine.schedule), warn.call_count


def test_over_fsdp_a_fault_or_a_new_program_on_one_rank_does_not_count():
    model = Text()
    del model.unused
    (sum(of_step(lambda: 0, rank)(model, texts(rank)) for rank in range(2)) / 2).backward()
    wanted = gradients(model)
    budget = {"budget": "8MiB"}
    cases = [({"audit": 1}, True), ({"audit": 1, **budget}, True), ({}, False), (budget, False)]
    outcomes = run_all(on_shards, 2, cases)
    for found, *_ in (of_rank for ranks in outcomes for of_rank in ranks):
        assert_close(found, wanted)
    skipping, with_budget, new_program, new_with_budget = ([of_rank[1:] for of_rank in ranks] for ranks in outcomes)
    assert skipping == with_budget == [([0, 1, 2], "whole skipping", 0), ([0, 1, 1], "whole", 1)]
    assert new_program == [([0, 0, 0], "whole", 0)] * 2
    assert new_with_budget == [([0, 0, 0], "whole skipping", 0), ([0, 0, 2], "whole skipping", 0)]
