"""What about a model or its wrappers keeps a batch whole, and what an abandoned attempt must leave as it was."""

import copy

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel

import wavelet
from tests.emulated_cuda.worker import on_cuda
from tests.exchange.ranks import run
from tests.support.logs import Log
from tests.support.switches import switched
from tests.support.texts import WORDS, Text, assert_close, assert_plain, classify, gradients, logits, pooled, texts
from wavelet.devices import move
from wavelet.testing import as_large_model

WHOLE = {"microbatches": 1, "skip": True}


def used_text(**options):
    """A model all of whose parameters get a gradient, as DDP requires."""
    model = Text(depth=1, **options)
    del model.unused
    return model


def clip(gradient):
    return gradient.clamp(-1e-3, 1e-3)


def hook_a_parameter(model):
    model.layers[0].out.weight.register_hook(clip)


def hook_a_module(model):
    model.layers[0].out.register_full_backward_pre_hook(lambda module, gradients: (clip(gradients[0]),))


@pytest.mark.parametrize(
    ("hook", "reason"),
    [(hook_a_parameter, "a parameter has a gradient hook"), (hook_a_module, "a module has a backward hook")],
    ids=["parameter", "module"],
)
def test_a_hook_that_is_added_after_the_check_gets_the_whole_batch(hook, reason):
    model = Text(depth=1)
    with wavelet.Wavelet(model, None, classify, skip=False) as engine:
        assert_plain(engine, model, classify, texts(), path="split trimmed")
        hook(model)
        assert_plain(engine, model, classify, texts(), path="whole")
    assert reason in engine.schedule.reason


def test_lazy_parameters_are_initialized_by_the_whole_batch():
    def loss(model, batch):
        return model(batch).square().mean()

    model = nn.Sequential(nn.Linear(3, 3), nn.LazyLinear(3))
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, torch.arange(36.0).view(12, 3), path="whole")
    assert "lazy parameters" in engine.schedule.reason


def test_a_model_on_several_devices_stays_whole():
    model = Text(depth=1)
    model.offloaded = nn.Linear(2, 2, device="meta").requires_grad_(False)
    with wavelet.Wavelet(model, None, classify) as engine:
        assert_plain(engine, model, classify, texts(), path="whole")
    assert "the whole model on the CPU or on one CUDA device" in engine.schedule.reason


@pytest.mark.without_audits("the guard must notice it by itself, and an audit would cover for it")
def test_batch_norm_keeps_the_batch_whole_even_before_it_is_used():
    def loss(model, batch):
        scores = pooled(model, batch)
        return F.cross_entropy(scores + (model.norm(scores.detach()) if batch["is_on"] else 0), batch["classes"])

    model = Text(depth=1)
    model.norm = nn.BatchNorm1d(WORDS, affine=False, track_running_stats=False)
    with wavelet.Wavelet(model, None, loss, skip=False) as engine:
        engine.backward(switched(False))
        model.zero_grad()
        assert_plain(engine, model, loss, switched(True), path="whole")


def reading_padding_when_on(model, batch):
    """Only the backward shows that, when it has already added to the gradients."""
    return F.cross_entropy(pooled(model, batch) + batch["is_on"] * logits(model, batch).sum(1), batch["classes"])


@pytest.mark.parametrize("options", [WHOLE, {"skip": False}], ids=["skipping", "microbatches"])
def test_a_failed_attempt_leaves_the_earlier_gradients_of_all_trained_tensors(options):
    def loss(model, batch):
        scores = pooled(model, batch) + batch["is_on"] * logits(model, batch).sum(1)
        return F.cross_entropy(scores * factor, batch["classes"])

    model, factor = Text(depth=1), torch.ones((), requires_grad=True)
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for is_on in (False, True):
            engine.backward(switched(is_on))
    assert (
        "activations that would be skipped" if options is WHOLE else "depends on the padding"
    ) in engine.schedule.reason
    found, factor.grad = [factor.grad, *gradients(model)], None
    for is_on in (False, True):
        loss(model, switched(is_on)).backward()
    assert_close(found, [factor.grad, *gradients(model)])


def test_a_repeated_batch_has_the_fields_that_the_failed_attempt_took_out():
    def loss(model, batch):
        classes = batch.pop("classes")
        return reading_padding_when_on(model, {**batch, "classes": classes})

    def plain_loss(model, batch):
        return loss(model, switched(batch["is_on"]))

    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, plain_loss, switched(False), path="whole skipping")
        assert_plain(engine, model, plain_loss, switched(True), path="whole")


def test_microbatches_that_were_asked_for_are_undone_when_one_raises():
    """No verification watches them, since BatchNorm has refused the check."""

    def loss(model, batch):
        model.calls += 1
        value = model(batch).square().mean()
        if len(batch) < 12:
            raise KeyError("mine")
        return value

    torch.manual_seed(0)
    model, batch = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3)), torch.randn(12, 3)
    model.calls = 0
    plain = copy.deepcopy(model)
    with wavelet.Wavelet(model, None, loss, microbatches=2) as engine:
        with pytest.warns(wavelet.ScheduleWarning, match="was asked for"):
            engine.backward(batch)
    loss(plain, batch).backward()
    assert model.calls == plain.calls
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    assert_close(gradients(model), gradients(plain))


def test_a_loss_that_communicates_is_called_once(group_of_one):
    def loss(model, batch):
        dist.all_reduce(count := torch.ones(()))
        return classify(model, batch) / count

    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, texts(), path="whole")
    assert "communicates with other ranks" in engine.schedule.reason


@pytest.mark.parametrize("options", [{}, WHOLE, {"microbatches": 2}], ids=["default", "whole", "microbatches"])
def test_a_ddp_module_outside_the_model_is_called_once(group_of_one, options):
    def loss(model, batch):
        calls.append(None)
        assert len(calls) <= 10, "the batch is repeated without end"
        return F.cross_entropy(head(pooled(model, batch)), batch["classes"])

    model, head, sizes = Text(depth=1), DistributedDataParallel(nn.Linear(WORDS, WORDS)), []
    head.module.register_forward_pre_hook(lambda module, inputs: sizes.append(len(inputs[0])))
    calls = Log()
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for _ in range(2):
            engine.backward(texts())
    assert engine.schedule.reason == "the loss calls a DistributedDataParallel module outside the model"
    assert sizes == [12, 12]


@pytest.mark.parametrize(
    ("text", "options", "reason"),
    [
        ({}, {"static_graph": True}, "communicates during the backward"),
        ({"reentrant": True}, {}, "use_reentrant=False"),
    ],
    ids=["static graph", "reentrant checkpoint"],
)
def test_what_ddp_cannot_reduce_in_one_late_backward_stays_whole(group_of_one, text, options, reason):
    model = DistributedDataParallel(used_text(**text), **options)
    with wavelet.Wavelet(model, None, classify, skip=False) as engine:
        assert_plain(engine, model, classify, texts(), path="whole")
    assert reason in engine.schedule.reason


def test_a_gradient_that_ddp_has_sent_is_corrected(group_of_one):
    model = DistributedDataParallel(used_text())
    with wavelet.Wavelet(model, None, reading_padding_when_on, **WHOLE) as engine:
        assert_plain(engine, model, reading_padding_when_on, switched(False), path="whole skipping")
        assert_plain(engine, model, reading_padding_when_on, switched(True), path="whole")


def test_a_gradient_that_cannot_be_corrected_keeps_the_padding_while_a_term_is_zero(group_of_one):
    """Only the gradient of a model with an embedding is corrected."""

    def loss(model, batch):
        mask = batch["attention_mask"][..., None]
        scores = model(F.one_hot(batch["ids"], WORDS).float())
        waking = (batch["is_on"] * scores).square().sum((1, 2)).mean()
        return F.cross_entropy((scores * mask).sum(1), batch["classes"]) + waking

    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Linear(WORDS, WORDS))
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, switched(False), path="split")
    assert "zero for now might depend on the padding" in engine.schedule.reason


def full_gradients(model):
    return [parameter.grad.full_tensor() for parameter in model.parameters()]


def accumulate_sharded(rank, size):
    """Only the second batch of rank 1 reads its padding. Returns the share of the tokens that each batch computed."""
    model, plain, shares = fully_shard(used_text()), fully_shard(used_text()), []
    with as_large_model(), wavelet.Wavelet(model, None, reading_padding_when_on) as engine:
        for is_on in (False, rank == 1):
            engine.backward(switched(is_on))
            reading_padding_when_on(plain, switched(is_on)).backward()
            shares.append(engine.schedule.computed)
    assert_close(full_gradients(model), full_gradients(plain))
    return shares


@pytest.mark.distributed
def test_under_fsdp_all_ranks_repeat_a_batch_that_reads_its_padding_on_one():
    for first, second in run(accumulate_sharded, 2):
        assert first < second == 1


def with_a_write_that_only_values_show(model, batch):
    """The write is not counted in the buffer's version, and the host does not wait for the GPU to compare it."""
    if batch["is_on"]:
        model.factor.data.mul_(2)
    return F.cross_entropy(pooled(model, batch) * model.factor.clone(), batch["classes"])


@on_cuda
def test_microbatches_notice_a_write_that_only_the_gpu_sees():
    model, plain = Text(depth=1), Text(depth=1)
    for text in (model, plain):
        text.register_buffer("factor", torch.ones(()))
        text.cuda()
    loss = with_a_write_that_only_values_show
    # With audits, the new line that writes would cause a check, which would find the write before the guard does.
    with as_large_model(), wavelet.Wavelet(model, None, loss, microbatches=2, skip=False, audit=None) as engine:
        for is_on in (False, True):
            engine.backward(switched(is_on))
            loss(plain, move(switched(is_on), torch.device("cuda:0"))).backward()
            assert engine.schedule.microbatches == (1 if is_on else 2), engine.schedule
    assert_close(gradients(model), gradients(plain))
