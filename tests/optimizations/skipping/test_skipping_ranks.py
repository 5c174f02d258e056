"""Skipping on several ranks, where one rank's backward may show a mistake after the others have its gradient."""

from unittest import mock

import pytest
import torch
from torch import nn

import wavelet
from tests.emulated_cuda import install
from tests.emulated_cuda.worker import skip_without_emulation
from tests.exchange.ranks import run, run_all
from tests.optimizations.microbatches.test_same_gradient import contrastive
from tests.support.models import assert_same
from tests.support.texts import WORDS, Text, assert_close, classify, logits, schedule_as_large, texts
from tests.support.torch_versions import fully_shard
from wavelet.devices.dropout import Mask
from wavelet.exchange import AllReduce, LocalSGD

from .test_features import Encoder, masked_loss, series
from .test_skipping import Products, labelled

pytestmark = pytest.mark.distributed
STEPS, LEAKING = 5, 3


def loss_for(how):
    def loss(model, batch):
        main = contrastive if "whole" in how else classify
        return main(model, batch) + (batch["weights"] * logits(model, batch).square().sum((1, 2))).mean()

    return loss


def batch_of(rank, step, how):
    """Only rank 1 reads its padding, and only in one batch."""
    leaks = (rank, step) == (1, LEAKING) and "leak" in how
    return {**texts(10 * step + rank, 16), "weights": torch.full((16,), 0.01 * leaks)}


def model_for(how):
    model = Text(reentrant=False if "checkpointed" in how else None)
    del model.unused
    model.register_buffer("broadcast", torch.ones(1))
    return model


def train(rank, size, how):
    schedule_as_large()
    if "GPU" in how:
        install()
    model = wrapped = model_for(how).to("cuda" if "GPU" in how else "cpu")
    options = {"exchange": AllReduce(bucket_mb=0.001)} if "own" in how else {}
    options = {"exchange": LocalSGD(period=1)} if "strategy" in how else options
    if "DDP" in how:
        wrapped = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.001)
    for each in (*model.layers, model) if "FSDP" in how else ():
        fully_shard(each)
    optimizer, shares = torch.optim.SGD(model.parameters(), lr=0.1), []
    with wavelet.Wavelet(wrapped, optimizer, loss_for(how), accumulate=1 + ("accumulated" in how), **options) as engine:
        for step in range(STEPS + ("accumulated" in how)):
            engine.step(batch_of(rank, step, how))
            shares.append(engine.schedule.computed)
    return [(each.full_tensor() if "FSDP" in how else each).detach().cpu() for each in model.parameters()], shares


def in_one_process(how):
    model, count = model_for(how), 1 + ("accumulated" in how)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(STEPS + count - 1):
        (sum(loss_for(how)(model, batch_of(rank, step, how)) for rank in range(2)) / 2 / count).backward()
        if step % count == count - 1:
            optimizer.step()
            optimizer.zero_grad()
    return list(model.parameters())


WAYS = ["whole", "checkpointed", "whole leak", "leak", "whole leak accumulated", "leak accumulated"]
CASES = [
    *(f"{system} {way}" for system in ("own", "strategy", "DDP", "FSDP") for way in WAYS),
    *(f"{system} GPU {way}" for system in ("own", "DDP") for way in ("leak", "leak accumulated")),
]


@pytest.mark.ci_cases(
    "own leak accumulated",
    "strategy whole leak",
    "DDP whole leak accumulated",
    "FSDP checkpointed",
    "FSDP leak",
    "own GPU leak",
    "DDP GPU leak",
)
@pytest.mark.parametrize("how", CASES)
def test_ranks_train_as_one_process_even_if_one_reads_its_padding(how):
    if "GPU" in how:
        skip_without_emulation()
    first, second = run(train, 2, how)
    start = list(model_for(how).parameters())
    assert_close(*([a - b for a, b in zip(side, start, strict=True)] for side in (first[0], in_one_process(how))))
    assert_same(first[0], second[0])
    assert max(first[1][:LEAKING] + second[1][:LEAKING]) < 1
    assert (second[1][LEAKING] == 1) == ("leak" in how)


class WithClosure(torch.optim.SGD):
    def step(self, closure):
        return super().step(closure)


def with_a_closure(rank, size, how):
    schedule_as_large()
    model = model_for(how)
    wrapped, optimizer = nn.parallel.DistributedDataParallel(model), WithClosure(model.parameters(), lr=0.1)
    with wavelet.Wavelet(wrapped, optimizer, loss_for(how)) as engine:
        for step in range(STEPS):
            engine.step(batch_of(rank, step, how))
    return [each.detach() for each in model.parameters()]


def test_under_ddp_an_optimizer_with_a_closure_gets_the_corrected_gradient():
    for weights in run(with_a_closure, 2, "whole leak"):
        assert_close(weights, in_one_process("whole leak"))


def draw(rank, size):
    """Returns the seeds of the masks of a step, on ranks that seed torch as their launcher would."""
    schedule_as_large()
    model, seeds, apply = Text(dropout=0.5), [], Mask.apply
    torch.manual_seed(rank)
    noting = mock.patch.object(Mask, "apply", lambda mask, *more: seeds.append(mask.seed) or apply(mask, *more))
    with noting, wavelet.Wavelet(model, None, contrastive) as engine:
        engine.backward(texts())
    return set(seeds) - {0}


def test_ranks_with_their_own_seeds_draw_their_own_masks():
    first, second = run(draw, 2)
    assert len(first) == len(second) == 2
    assert not first & second


def with_a_head(rank, size, how):
    schedule_as_large()
    model, batch, products = model_for(how), texts(rank, 16, prompts=True), Products(WORDS)
    for each in () if how == "only the root" else model.layers:
        fully_shard(each)
    fully_shard(model, reshard_after_forward=how == "resharded")
    labelled(model, batch).backward()
    wanted = [each.grad.full_tensor() for each in model.parameters()]
    model.zero_grad()

    def loss(model, batch):
        with Products(0) if engine.checking else products:
            return labelled(model, batch)

    with wavelet.Wavelet(model, None, loss) as engine:
        engine.backward(batch)
    assert_close([each.grad.full_tensor() for each in model.parameters()], wanted)
    return products.rows == int((batch["labels"] != -100).sum())


def test_under_fsdp_a_head_that_stays_gathered_computes_only_the_labelled_tokens():
    found = run_all(with_a_head, 2, [("blocks",), ("only the root",), ("resharded",)])
    assert found == [(True, True), (True, True), (False, False)]


def loss_of_features(model, batch):
    return masked_loss(model, batch) + (batch["weights"] * model.first(batch["features"]).square().sum((1, 2))).mean()


def features_of(rank, step):
    return {**series(10 * step + rank), "weights": torch.full((10,), 0.001 * ((rank, step) == (1, LEAKING)))}


def encoder():
    model = Encoder()
    del model.downsample
    return model


def train_on_features(rank, size):
    schedule_as_large()
    model, shares = encoder(), []
    wrapped, optimizer = nn.parallel.DistributedDataParallel(model), torch.optim.SGD(model.parameters(), lr=0.1)
    model.forward = lambda batch: loss_of_features(model, batch)
    with wavelet.Wavelet(wrapped, optimizer, lambda wrapped, batch: wrapped(batch)) as engine:
        for step in range(STEPS):
            engine.step(features_of(rank, step))
            shares.append(engine.schedule.computed)
    return [each.detach() for each in model.parameters()], shares


def share_of_sharded_features(rank, size):
    schedule_as_large()
    model = encoder()
    model.forward = lambda batch: masked_loss(model, batch)
    fully_shard(model)
    with wavelet.Wavelet(model, None, lambda model, batch: model(batch), microbatches=1, skip=True) as engine:
        engine.backward(series(rank))
    return engine.schedule.computed


def test_sharded_ranks_skip_no_features():
    assert run(share_of_sharded_features, 2) == [1, 1]


def test_ranks_skip_padded_features_and_correct_one_that_reads_them():
    model = encoder()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(STEPS):
        (sum(loss_of_features(model, features_of(rank, step)) for rank in range(2)) / 2).backward()
        optimizer.step()
        optimizer.zero_grad()
    (first, _), (second, shares) = run(train_on_features, 2)
    assert_close(first, list(model.parameters()))
    assert_same(first, second)
    assert max(shares[:LEAKING]) < shares[LEAKING] == 1
