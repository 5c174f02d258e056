"""Microbatches on several ranks, against one process on the joined batches and against DDP."""

import copy
from contextlib import nullcontext
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

import wavelet
from tests.exchange.ranks import run, run_all
from tests.support.models import assert_same, trained_weights
from tests.support.texts import (
    Text,
    assert_close,
    classify,
    gradients,
    joined,
    masked_mean,
    next_token,
    schedule_as_large,
    texts,
)
from wavelet.batch import cost
from wavelet.exchange.sync import rows
from wavelet.exchange.sync.ordered import OrderedAllReduce
from wavelet.waves import schedules

pytestmark = pytest.mark.distributed
STEPS = 4
LOSSES = {"masked mean": masked_mean, "classes": classify}
MEAN_OVER_RANKS = ("own loop", "strategy")


def batch_of(rank, step):
    return texts(10 * step + rank, 8 + 3 * rank, longest=14 - 2 * rank, prompts=True)


def model_for(how):
    model = Text(reentrant={"checkpointed": False, "reentrant": True}.get(how))
    model.positions.sparse = how == "sparse"
    model.unused = nn.Embedding(3, 2) if how == "sparse" else model.unused
    return model


def num_steps(rank, how):
    return STEPS - 2 * rank * (how == "uneven")


def train(rank, size, how):
    schedule_as_large()
    rows.MIN_BYTES = 0  # also the words, which the output layer uses without a module of its own
    torch.set_num_threads(1 if how == "one thread" else 2)
    model, loss = model_for(how), LOSSES.get(how, next_token)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    options = {
        "whole": {"microbatches": None},
        "given": {"microbatches": 1 + rank},
        "strategy": {"exchange": wavelet.exchange.LocalSGD(period=1)},
        "scaled": {"grad_scaler": torch.amp.GradScaler("cpu")},
    }.get(how, {})
    some = mock.patch.object(cost, "num_joined", lambda *_: 2) if how == "some joined" else nullcontext()
    with some, wavelet.Wavelet(model, optimizer, loss, **{"microbatches": "auto", **options}) as engine:
        for step in range(num_steps(rank, how)):
            if how in MEAN_OVER_RANKS:
                for sync in (False, True):
                    engine.backward(batch_of(rank, step), scale=0.5, sync=sync)
                optimizer.step()
                optimizer.zero_grad()
            else:
                engine.step(batch_of(rank, step))
    assert engine.schedule.trimmed or (how, rank) == ("given", 0), (how, str(engine.schedule))
    assert (engine.schedule.name != "layer by layer") == (how in ("whole", "given", "strategy")), how
    return trained_weights(model)


def in_one_process(size, how):
    model, loss = model_for(how), LOSSES.get(how, next_token)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    for step in range(STEPS):
        batches = [batch_of(rank, step) for rank in range(size) if step < num_steps(rank, how)]
        batches = batches if how in MEAN_OVER_RANKS else [joined(batches)]
        (sum(loss(model, each) for each in batches) / len(batches)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return trained_weights(model)


@pytest.mark.ci_cases("2-cases0", "2-cases1")
@pytest.mark.parametrize(
    ("size", "cases"),
    [
        (2, ["step", "some joined", "given", "masked mean", "uneven", "sparse", "scaled"]),
        (2, ["reentrant", "own loop", "whole"]),
        (2, ["one thread", "classes", "checkpointed", "strategy"]),
        (4, ["step", "given", "masked mean"]),
    ],
)
def test_ranks_train_as_one_process(size, cases):
    for how, (first, *others) in zip(cases, run_all(train, size, [(each,) for each in cases]), strict=True):
        wanted, start = in_one_process(size, how), trained_weights(model_for(how))
        assert_close(*([a - b for a, b in zip(side, start, strict=True)] for side in (first, wanted)))
        for each in others:
            assert_same(each, first)


def weigh_by_hand(rank, size):
    def loss(model, batch):
        own = (batch["labels"][:, 1:] != -100).sum()
        dist.all_reduce(total := own.clone())
        return next_token(model, batch) * (size * own / total)

    model = Text()
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=1), loss) as engine:
        engine.step(texts(rank, longest=14 - 8 * rank))
    return trained_weights(model)


def test_a_loss_that_weighs_the_ranks_itself_is_not_weighed_twice():
    model = Text()
    next_token(model, joined([texts(rank, longest=14 - 8 * rank) for rank in range(2)])).backward()
    torch.optim.SGD(model.parameters(), lr=1).step()
    assert_close(run(weigh_by_hand, 2)[0], trained_weights(model), 1e-6)


def watch_traffic(rank, size):
    schedule_as_large()
    torch.set_num_threads(1)
    model, events = Text(depth=4), []
    model.positions = nn.Embedding(20_000, 16)
    model.frozen = nn.Linear(200, 200).requires_grad_(False)
    model.layers[2].register_forward_hook(
        lambda *call: call[2].register_hook(lambda _: events.append("below")) and None
    )
    with mock.patch.object(OrderedAllReduce, "_accumulated", lambda _, wave, index: events.append(index)):
        engine = wavelet.Wavelet(model, None, next_token, microbatches="auto")
    with engine:
        engine.backward(texts(rank))
        events.clear()
        with mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce) as reduce:
            engine.backward(texts(rank))
    top = [each is model.layers[3].out.weight for each in model.parameters()].index(True)
    assert events.count("below") == engine.schedule.microbatches > 1
    return events.index(top) < events.index("below"), sum(each.args[0].nbytes for each in reduce.call_args_list)


def test_upper_layers_are_complete_first_and_unused_rows_and_frozen_weights_stay_home():
    dense = sum(each.nbytes for name, each in Text(depth=4).named_parameters() if "positions" not in name)
    for is_early, sent in run(watch_traffic, 2):
        assert is_early
        assert dense < sent < dense + 20_000 + 14 * 16 * 4 + 2_000  # a flag per row, the used rows, the headers


def resume(rank, size):
    schedule_as_large()
    rows.MIN_BYTES, found, state = 0, [], None
    for first in (0, 2):
        model = Text(dropout=0.2)
        with wavelet.Wavelet(model, torch.optim.AdamW(model.parameters()), next_token, microbatches="auto") as engine:
            if first:
                engine.load_state_dict(state)
            for step in range(first, STEPS):
                state = copy.deepcopy(engine.state_dict()) if step == 2 else state
                engine.step(batch_of(rank, step))
        assert engine.schedule.name == "layer by layer"
        found.append(trained_weights(model))
    return found


def test_a_resumed_run_has_the_same_bits_on_all_ranks():
    first, *others = (each for found in run(resume, 3) for each in found)
    for each in others:
        assert_same(each, first)


class Scaled(Text):
    """Its backward needs a buffer that DDP broadcasts."""

    def __init__(self):
        super().__init__()
        self.register_buffer("scale", torch.ones(1))

    def forward(self, ids, mask):
        return super().forward(ids, mask) * self.scale


def beside_ddp(rank, size, options):
    schedule_as_large()
    models, buckets = [Scaled(), Scaled()], [[], []]
    for each in () if options.get("find_unused_parameters") else models:
        del each.unused
    theirs, ours = wrapped = [nn.parallel.DistributedDataParallel(each, **options) for each in models]
    for each, seen in zip(wrapped, buckets, strict=True):
        each.register_comm_hook(
            seen, lambda state, bucket: state.append(bucket.index()) or allreduce_hook(None, bucket)
        )
    with wavelet.Wavelet(ours, None, next_token, microbatches="auto") as engine:
        for step in range(STEPS):
            batch = texts(size=1) if (rank, step) == (1, 1) else batch_of(rank, step)  # one rank cannot split
            for each in models:
                each.scale.fill_(1 + step / 10 + rank)
            for sync in (False, True) if step == 2 else (True,):
                with nullcontext() if sync else theirs.no_sync():
                    next_token(theirs, batch).backward()
                engine.backward(batch, sync=sync)
            assert_close(gradients(ours), gradients(theirs))
    assert buckets[0] == buckets[1]
    return engine.schedule.microbatches > 1


def test_a_model_wrapped_in_ddp_gets_microbatches_and_reduces_as_before():
    cases = [{}, {"find_unused_parameters": True}, {"gradient_as_bucket_view": True}, {"static_graph": True}]
    assert run_all(beside_ddp, 2, [(each,) for each in cases]) == [(True, True)] * 3 + [(False, False)]


def beyond_ddp(rank, size):
    schedule_as_large()
    model = Text()
    del model.unused
    model = nn.parallel.DistributedDataParallel(model)
    engine = wavelet.Wavelet(
        model, torch.optim.SGD(model.parameters()), lambda *call: {"loss": next_token(*call), "weight": 3}
    )
    with engine, pytest.warns(wavelet.WaveletWarning, match="count equally"):
        engine.step(texts(rank))


def test_a_weight_that_ddp_ignores_gets_a_warning():
    run(beyond_ddp, 1)


@pytest.mark.parametrize("waves", [1, 2, 3])
def test_layer_by_layer_has_one_backward_for_each_microbatch_after_its_forward(waves):
    for count in range(2, 8):
        for number in range(2, count + 1):
            forwards, backwards = [], []
            for action in schedules.layer_by_layer(count, number, 4, waves).actions:
                assert {*action.after} <= {*backwards}
                (forwards if action.kind == "forward" else backwards).extend([*action.joins, action.microbatch])
                assert {*backwards} <= {*forwards}
            assert forwards == backwards == list(range(count))
