"""What about a model or its wrappers keeps a batch whole, or in one wave."""

from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel

import wavelet
from tests.exchange.ranks import run
from tests.support.texts import (
    WORDS,
    Text,
    assert_close,
    assert_plain,
    classify,
    gradients,
    next_token,
    pooled,
    schedule_as_large,
    texts,
)

from .engines import run_all, splitting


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
    with splitting(model, classify, skip=False) as engine:
        assert_plain(engine, model, classify, texts(), path="split trimmed")
        hook(model)
        assert_plain(engine, model, classify, texts(), path="whole")
    assert reason in engine.schedule.reason


def test_lazy_parameters_are_initialized_by_the_whole_batch():
    def loss(model, batch):
        return model(batch).square().mean()

    model = nn.Sequential(nn.Linear(3, 3), nn.LazyLinear(3))
    with splitting(model, loss) as engine:
        assert_plain(engine, model, loss, torch.arange(36.0).view(12, 3), path="whole")
    assert "lazy parameters" in engine.schedule.reason


def test_a_model_on_several_devices_stays_whole():
    model = Text(depth=1)
    model.offloaded = nn.Linear(2, 2, device="meta").requires_grad_(False)
    with splitting(model, classify, skip=False) as engine:
        assert_plain(engine, model, classify, texts(), path="whole")
    assert "the whole model on the CPU or on one CUDA device" in engine.schedule.reason


def test_batch_norm_keeps_the_batch_whole_even_before_it_is_used():
    model = Text(depth=1)
    model.norm = nn.BatchNorm1d(WORDS)
    assert "BatchNorm in 'norm'" in run_all(model, classify, [texts()], "whole skipping").reason


def test_ddp_reduces_only_in_the_last_backward(group_of_one):
    def count(_, bucket):
        reductions.append(bucket.index())
        return dist.all_reduce(bucket.buffer(), async_op=True).get_future().then(lambda done: done.value()[0])

    model, plain, reductions = DistributedDataParallel(used_text()), used_text(), []
    model.register_comm_hook(None, count)
    with splitting(model, next_token, microbatches=3) as engine:
        engine.backward(texts(prompts=True))
    next_token(plain, texts(prompts=True)).backward()
    assert_close(gradients(model), gradients(plain))
    assert (engine.schedule.microbatches, engine.schedule.waves, reductions) == (3, 1, [0])


def test_a_static_graph_stays_whole(group_of_one):
    model = DistributedDataParallel(used_text(), static_graph=True)
    assert "static graph" in run_all(model, classify, [texts()], "whole", skip=False).reason


def with_a_collective(model, batch):
    dist.all_reduce(count := torch.ones(()))
    return classify(model, batch) / count


def with_another_ddp(head, model, batch):
    return F.cross_entropy(head(pooled(model, batch)), batch["classes"])


def reasons_on_rank(rank, size):
    schedule_as_large()
    losses = with_a_collective, partial(with_another_ddp, DistributedDataParallel(nn.Linear(WORDS, WORDS)))
    reasons = []
    for loss in losses:
        with splitting(Text(depth=1), loss, exchange=wavelet.exchange.AllReduce()) as engine:
            engine.backward(texts(rank))
        reasons.append(engine.schedule.reason)
    return reasons


@pytest.mark.distributed
def test_a_loss_that_communicates_stays_whole():
    for of_collective, of_ddp in run(reasons_on_rank, 2):
        assert "communicates with other ranks" in of_collective
        assert "DistributedDataParallel module that is no part of the model" in of_ddp


@pytest.mark.parametrize("where", ["forward", "backward"])
def test_an_error_in_a_microbatch_is_raised_and_leaves_the_earlier_gradients(where):
    def fail(*_):
        raise KeyError("mine")

    def loss(model, batch):
        value = classify(model, batch)
        calls.append(None)
        if len(calls) == failing_call:
            value.register_hook(fail) if where == "backward" else fail()
        return value

    model, calls, failing_call = Text(), [], None
    with splitting(model, loss, microbatches=4) as engine:
        engine.backward(texts())
        earlier = [None if each.grad is None else each.grad.clone() for each in model.parameters()]
        failing_call = len(calls) + 3
        with pytest.raises(KeyError, match="mine"):
            engine.backward(texts(1))
    assert_close(gradients(model), earlier, 0)
