"""DreamDDP matches its serial reference for any assignment of layers to updates."""

import dataclasses
import random
import time

import pytest
import torch

import wavelet
from tests.exchange import local_oracle
from tests.exchange.ranks import run
from tests.support import models
from tests.support.oracle import WHOLE_ROUNDS
from wavelet.exchange import DiLoCo, DreamDDP, partial_sync
from wavelet.exchange.partial_sync import PartialSyncSchedule, Times

pytestmark = pytest.mark.distributed


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.9)


def adam(parameters):
    return torch.optim.Adam(parameters, lr=0.01)


def model():
    return models.mlp(dropout=0.0, norm=False)


def data(rank, count):
    return models.batches(count, seed=100 + rank)


BY_SIZE = Times.by_size


def prepare(fill):
    """Let weights be cut, and where gaps of the plan are to be filled, let there be some."""
    partial_sync.LEAST_BYTES = 256
    roomy = lambda *arguments: dataclasses.replace(BY_SIZE(*arguments), iteration=2 * BY_SIZE(*arguments).iteration)  # noqa: E731
    Times.by_size = roomy if fill is True else BY_SIZE


@pytest.fixture(autouse=True)
def _as_before(monkeypatch):
    monkeypatch.setattr(partial_sync, "LEAST_BYTES", partial_sync.LEAST_BYTES)
    monkeypatch.setattr(Times, "by_size", Times.by_size)


def train(rank, size, cases):
    pauses, found = random.Random(rank), []

    def loss(net, batch):
        if len(found) % 2:  # every second case is disturbed
            time.sleep(pauses.choice([0, 0, 0.01]))
        return models.loss(net, batch)

    for options in cases:
        case = dict(options)
        period, optimizer, counts, fill = (case.pop(name) for name in ("period", "optimizer", "counts", "fill"))
        net = model()
        prepare(fill)
        exchange = DiLoCo(period, stream=True) if fill == "outer" else DreamDDP(period, measure=False, fill=fill)
        with wavelet.Wavelet(net, optimizer(net.parameters()), loss, exchange=exchange, **case) as engine:
            for batch in data(rank, counts[rank]):
                engine.step(batch)
        found.append(models.trained_weights(net))
    return found


def assignment(period, fill):
    """For each phase the pieces that go then."""
    prepare(fill)
    parameters = list(model().parameters())
    pieces = partial_sync.pieces_of(parameters)
    assert len(pieces) > 1.5 * len(parameters)
    plan = PartialSyncSchedule(
        Times.by_size(parameters, period), parameters, [True] * len(parameters), period, fill=fill is True
    )
    phases = [sorted(layout.places) for layout in plan.layouts]
    sent = [number for phase in phases for number in phase]
    assert sorted(set(sent)) == list(range(len(pieces)))
    if period > 1:
        assert all(len(phase) < len(pieces) for phase in phases)
        assert (len(sent) > len(pieces)) == (fill is True)
    return [[pieces[number] for number in phase] for phase in phases]


def expected(size, case):
    case = dict(case)
    period, optimizer, counts, rule, fill = (
        case.pop(name) for name in ("period", "optimizer", "counts", "update", "fill")
    )
    torch.set_num_threads(max(1, 2 // case["waves"]))
    ranks = [
        local_oracle.Rank(model(), optimizer, models.loss, data(rank, counts[rank]), rule=rule, **case)
        for rank in range(size)
    ]
    mixer = local_oracle.LayerWise(ranks, assignment(period, fill))
    if fill == "outer":
        mixer = local_oracle.StreamedOuter(ranks, assignment(period, fill), 0.7, 0.9)
    return local_oracle.train(ranks, mixer)


def cases():
    for period in (1, 4):
        for waves, rule in ((1, "neighbour"), (2, "neighbour"), (2, "synchronous"), (2, "predicted"), (1, "delayed")):
            sent = {"period": period, "fill": True if waves == 2 else None}
            more = {"accumulate": 2} if rule in WHOLE_ROUNDS else {}
            yield {**sent, "update": rule, "waves": waves, "optimizer": adam, "counts": [14, 14], **more}
    for rule in ("neighbour", "synchronous"):
        yield {
            "period": 3,
            "fill": False,
            "update": rule,
            "waves": 2,
            "accumulate": 2,
            "optimizer": sgd,
            "counts": [15, 15],
        }
    yield {
        "period": 3,
        "fill": False,
        "update": "neighbour",
        "waves": 2,
        "resync": 2,
        "optimizer": adam,
        "counts": [14, 14],
    }
    yield {
        "period": 3,
        "fill": False,
        "update": "neighbour",
        "waves": 2,
        "clip": 0.1,
        "optimizer": sgd,
        "counts": [14, 14],
    }
    for rule, waves, counts in (("predicted", 2, [14, 14]), ("neighbour", 2, [14, 14]), ("synchronous", 1, [14, 5])):
        sent = {"period": 4, "fill": "outer"}
        yield {**sent, "update": rule, "waves": waves, "optimizer": sgd, "counts": counts, "accumulate": waves}
    yield {"period": 3, "fill": False, "update": "neighbour", "waves": 2, "optimizer": sgd, "counts": [14, 5]}
    yield {"period": 3, "fill": False, "update": "neighbour", "waves": 1, "optimizer": adam, "counts": [0, 11]}


def test_two_ranks_are_the_oracle(every_nth):
    wanted = every_nth(2, cases())
    ours = [{("clip_grad_norm" if name == "clip" else name): value for name, value in case.items()} for case in wanted]
    first, second = run(train, 2, ours)
    for case, mine, theirs in zip(wanted, first, second, strict=True):
        models.assert_same(mine, theirs)
        for right in expected(2, case):
            for weight, oracles in zip(mine, right, strict=True):
                close = {"rtol": 1e-3, "atol": 1e-5} if case["fill"] == "outer" else {"rtol": 0, "atol": 0}
                torch.testing.assert_close(weight, oracles, **close)
