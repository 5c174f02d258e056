"""Strategies with local updates match their serial reference, for each rule and any number of waves."""

import random
import time

import pytest
import torch

import wavelet
from tests.exchange import local_oracle
from tests.exchange.ranks import run
from tests.support import models
from tests.support.oracle import WHOLE_ROUNDS
from wavelet.exchange import BMUF, EASGD, DiLoCo, LocalSGD

pytestmark = pytest.mark.distributed


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.9)


def plain(parameters):
    return torch.optim.SGD(parameters, lr=0.05)


def adam(parameters):
    return torch.optim.Adam(parameters, lr=0.01)


def model():
    return models.mlp(dropout=0.0, norm=False)


def data(rank, count):
    return models.batches(count, seed=100 + rank)


KINDS = {
    "mean": lambda: LocalSGD(period=3),
    "schedule": lambda: LocalSGD(period=growing),
    "weighted": lambda: LocalSGD(period=2, weights=[1.0, 3.0]),
    "every update": lambda: LocalSGD(period=1),
    "momentum": lambda: BMUF(period=2),
    "nesterov": lambda: BMUF(period=3, block_momentum=0.75, block_scale=0.5, nesterov=True),
    "no momentum": lambda: BMUF(period=3, block_momentum=0),
    "outer": lambda: DiLoCo(period=3, outer_lr=0.7, outer_momentum=0.9),
    "elastic": lambda: EASGD(period=2, moving_rate=0.6),
}
ROUNDED = ("outer", "elastic")
"""Whose formulas the oracle computes in another order."""

MIXERS = {
    "mean": lambda ranks: local_oracle.Mean(ranks, 3),
    "schedule": lambda ranks: local_oracle.Mean(ranks, growing),
    "weighted": lambda ranks: local_oracle.Mean(ranks, 2, [1.0, 3.0]),
    "every update": lambda ranks: local_oracle.Mean(ranks, 1),
    "momentum": lambda ranks: local_oracle.BlockMomentum(ranks, 2, 0.5, 1.0, False),
    "nesterov": lambda ranks: local_oracle.BlockMomentum(ranks, 3, 0.75, 0.5, True),
    "no momentum": lambda ranks: local_oracle.BlockMomentum(ranks, 3, 0.0, 1.0, False),
    "outer": lambda ranks: local_oracle.Outer(ranks, 3, 0.7, 0.9),
    "elastic": lambda ranks: local_oracle.Elastic(ranks, 2, 0.6),
}


def growing(number):
    return 1 + number


def train(rank, size, cases):
    pauses, found = random.Random(rank), []

    def loss(net, batch):
        if len(found) % 2:  # every second case is disturbed
            time.sleep(pauses.choice([0, 0, 0.01]))
        return models.loss(net, batch)

    for options in cases:
        case = dict(options)
        kind, optimizer, counts = case.pop("kind"), case.pop("optimizer"), case.pop("counts")
        net = model()
        if rank:
            with torch.no_grad():
                for parameter in net.parameters():
                    parameter.add_(1)
        with wavelet.Wavelet(net, optimizer(net.parameters()), loss, exchange=KINDS[kind](), **case) as engine:
            for batch in data(rank, counts[rank]):
                engine.step(batch)
        found.append(models.trained_weights(net))
    return found


def expected(size, case):
    case = dict(case)
    kind, optimizer, counts, rule = (case.pop(name) for name in ("kind", "optimizer", "counts", "update"))
    torch.set_num_threads(max(1, 2 // case["waves"]))
    ranks = [
        local_oracle.Rank(model(), optimizer, models.loss, data(rank, counts[rank]), rule=rule, **case)
        for rank in range(size)
    ]
    return local_oracle.train(ranks, MIXERS[kind](ranks))


def cases():
    rules = [(1, "neighbour"), (2, "neighbour"), (2, "synchronous"), (2, "predicted"), (3, "delayed")]
    for number, kind in enumerate(KINDS):
        for waves, rule in rules if kind == "mean" else rules[number % 2 :: 2]:
            more = {"accumulate": 2} if rule in WHOLE_ROUNDS else {}
            yield {"kind": kind, "update": rule, "waves": waves, "optimizer": adam, "counts": [14, 14], **more}
    for rule, accumulate in (("predicted", 4), ("synchronous", 4), ("neighbour", 2), ("delayed", 2)):
        more = {"accumulate": accumulate, "optimizer": sgd, "counts": [15, 15]}
        yield {"kind": "mean", "update": rule, "waves": 2, **more}
    yield {"kind": "mean", "update": "neighbour", "waves": 2, "resync": 2, "optimizer": adam, "counts": [14, 14]}
    for kind in ("mean", "weighted", "momentum", "nesterov", "outer"):
        yield {"kind": kind, "update": "neighbour", "waves": 2, "optimizer": sgd, "counts": [14, 5]}
        yield {"kind": kind, "update": "neighbour", "waves": 1, "optimizer": adam, "counts": [0, 11]}


def name(case):
    return "-".join(str(value) for name, value in case.items() if name != "optimizer")


def test_two_ranks_are_the_oracle(every_nth):
    wanted = every_nth(2, cases())
    first, second = run(train, 2, wanted)
    for case, mine, theirs in zip(wanted, first, second, strict=True):
        models.assert_same(mine, theirs)
        for right in expected(2, case):
            for weight, oracles in zip(mine, right, strict=True):
                close = {"rtol": 1e-3, "atol": 1e-5} if case["kind"] in ROUNDED else {"rtol": 0, "atol": 0}
                torch.testing.assert_close(weight, oracles, **close, msg=lambda text, c=case: f"{name(c)}: {text}")
