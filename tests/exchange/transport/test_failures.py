"""A failure on one rank stops all ranks, and the others name the rank that failed.

Gloo itself would wait for an hour here: who does not leave for a reason of ours hangs until pytest's limit.
"""

import os
import pickle
import signal
import time
from pathlib import Path

import pytest
import torch

import wavelet
from tests.exchange.ranks import run, started
from tests.support import models
from tests.support.processes import until
from wavelet.exchange import AllReduce, ExchangeError
from wavelet.exchange.transport.heartbeat import Heartbeat

pytestmark = pytest.mark.distributed

TIMEOUT = 8.0
"""Seconds of the exchange."""


def train(rank, size, what, folder, waves):
    """Train for ever; rank 1 does ``what`` at batch 6. Gives how the others ended."""
    model = models.mlp(dropout=0.0, norm=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    number, signs, look = 0, [], Heartbeat._failed
    Heartbeat._failed = lambda *arguments: signs.append(number) or look(*arguments)  # after each sign

    class Explodes(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            return x.clone()

        @staticmethod
        def backward(ctx, gradient):
            raise RuntimeError("the backward went wrong")

    def loss(net, batch):
        value = models.loss(net, batch)
        if number == 6 and rank == 1:
            if what == "forward":
                raise KeyError("no such sample")
            if what == "backward":
                return Explodes.apply(value)
            if what == "out of memory":
                raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2 GiB.")
            while signs.count(6) < 2:  # the last sign is then not older than the batch
                time.sleep(0.01)
            Path(folder, f"{rank}.reached").touch()
            if what in ("killed", "stopped"):
                time.sleep(100)  # until it comes
            while what == "slow" and not Path(folder, "0.ended").exists():  # for longer than the others' patience
                time.sleep(0.1)
        return value

    try:
        exchange = AllReduce(timeout=TIMEOUT)
        with wavelet.Wavelet(model, optimizer, loss, waves=waves, exchange=exchange) as engine:
            batches = models.batches(4, seed=rank)
            while True:
                if number == 6 and rank == 1 and what == "loop":
                    raise ZeroDivisionError("in the user's loop")
                engine.step(batches[number % 4])
                number += 1
    except BaseException as error:
        result = type(error).__name__, str(error)
    Path(folder, f"{rank}.ended").write_bytes(pickle.dumps(result))
    os._exit(1)  # as a launcher's worker does: threads of a broken group may wait for long


def outcome(what, tmp_path, *, size=2, waves=2):
    """How each rank ended, by its number; and its exit code."""
    with started(train, size, what, str(tmp_path), waves) as (_, processes):
        if what in ("killed", "stopped", "interrupted"):
            until((tmp_path / "1.reached").exists, processes[1])
            sent = {"killed": signal.SIGKILL, "stopped": signal.SIGSTOP, "interrupted": signal.SIGINT}[what]
            processes[1].send_signal(sent)
        left = [rank for rank in range(size) if not (rank == 1 and what in ("killed", "stopped"))]
        codes = {rank: processes[rank].wait() for rank in left}
        return {rank: pickle.loads((tmp_path / f"{rank}.ended").read_bytes()) for rank in left}, codes


@pytest.mark.ci_cases("killed-1", "stopped-2", "slow-2")
@pytest.mark.parametrize("waves", [1, 2])
@pytest.mark.parametrize("what", ["killed", "stopped", "slow"])
def test_a_rank_that_is_gone_is_named(what, waves, tmp_path):
    ended, codes = outcome(what, tmp_path, waves=waves)
    kind, text = ended[0]
    assert kind == "ExchangeError", text
    assert "rank 1" in text
    assert "no heartbeat" in text if what != "slow" else "furthest behind" in text
    assert "after submitting 6 batches" in text
    assert set(codes.values()) == {1}


@pytest.mark.ci_cases("killed")
@pytest.mark.parametrize("what", ["killed", "stopped"])
def test_all_of_four_ranks_leave_and_name_the_same_one(what, tmp_path):
    ended, codes = outcome(what, tmp_path, size=4)
    assert sorted(ended) == [0, 2, 3]
    for kind, text in ended.values():
        assert kind == "ExchangeError", text
        assert "rank 1" in text
        assert set(codes.values()) == {1}


@pytest.mark.parametrize(
    "what, kind, text",
    [
        ("forward", "KeyError", "no such sample"),
        ("backward", "RuntimeError", "the backward went wrong"),
        ("out of memory", "OutOfMemoryError", "out of memory"),
        ("loop", "ZeroDivisionError", "in the user's loop"),
    ],
)
def test_an_exception_on_one_rank_is_raised_there_and_told_to_the_others(what, kind, text, tmp_path):
    ended, _ = outcome(what, tmp_path)
    assert ended[1][0] == kind
    assert text in ended[1][1]
    assert ended[0][0] == "ExchangeError"
    assert f"rank 1 has stopped: {kind}: " in ended[0][1]
    assert text in ended[0][1]


def test_ctrl_c_on_one_rank_ends_all(tmp_path):
    ended, _ = outcome("interrupted", tmp_path)
    assert ended[1][0] == "KeyboardInterrupt"
    assert ended[0][0] == "ExchangeError"
    assert "rank 1 has stopped: KeyboardInterrupt" in ended[0][1]


def train_again(rank, size):
    """Catch what has ended the first engine, and train with another."""
    model = models.mlp(dropout=0.0, norm=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    numbers = iter(range(100))

    def loss(net, batch):
        if next(numbers) == 5 and rank == 1:
            raise KeyError("no such sample")
        return models.loss(net, batch)

    with pytest.raises((KeyError, ExchangeError)):
        with wavelet.Wavelet(model, optimizer, loss, exchange=AllReduce(timeout=TIMEOUT)) as engine:
            for batch in models.batches(20):
                engine.step(batch)
    with wavelet.Wavelet(model, optimizer, models.loss, exchange=AllReduce(timeout=TIMEOUT)) as engine:
        for batch in models.batches(5):
            engine.step(batch)
    return models.trained_weights(model)


def test_a_script_that_goes_on_after_a_failure_ends_well(monkeypatch):
    """Its exit code is 0, or torchrun would start a run again that is done."""
    monkeypatch.setenv("TO_THE_END", "1")
    mine, theirs = run(train_again, 2)
    models.assert_same(mine, theirs)
