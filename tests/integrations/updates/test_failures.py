"""What cannot have a rule is refused with its cause, and a rank that outlives another can save."""

import os
import signal

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

import wavelet
from tests.exact_waves.test_failures import survive
from tests.exchange import ranks

from .scripts import Oracle, Script, assert_close, network

pytestmark = pytest.mark.distributed


def without_ddp():
    model = network()
    model(torch.ones(2, 8)).sum().backward()
    torch.optim.SGD(model.parameters()).step()


def with_a_hook():
    script = Script()
    script.wrapped.register_comm_hook(None, fp16_compress_hook)
    script.train(1)


def with_join():
    script = Script()
    with script.wrapped.join():
        script.train(1)


def with_further_weights():
    Script(lambda weights: torch.optim.SGD([*weights, nn.Parameter(torch.ones(1))])).train(1)


def with_lbfgs():
    script = Script(torch.optim.LBFGS)
    script.optimizer.step(script.backward)


def by_hand():
    script = Script()
    for _ in range(3):
        script.backward()
        for weight in script.model.parameters():
            weight.data -= 0.1 * weight.grad


def partly_by_hand():
    script = Script(lambda weights: torch.optim.SGD(list(weights)[2:]))
    for _ in range(3):
        script.train(1)
        weight = next(script.model.parameters())
        weight.data -= 0.1 * weight.grad


def with_zero():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    Script(lambda weights: ZeroRedundancyOptimizer(list(weights), torch.optim.SGD)).train(1)


CAUSES = {
    without_ddp: "no DistributedDataParallel wrapper",
    with_a_hook: "communication hook",
    with_join: "(?i)join",
    with_further_weights: "also has weights",
    with_lbfgs: "several gradients in one step",
    by_hand: "by hand",
    partly_by_hand: "by hand",
    with_zero: "communicates by itself",
}


def be_refused(rank, size, program):
    for options in {"exchange": "LocalSGD(period=2)"}, {"update": "neighbour"}:
        with pytest.raises(ValueError, match=f"{CAUSES[program]}.*leave --update and --exchange out"):
            with wavelet.patch(**options):
                program()


@pytest.mark.parametrize("program", CAUSES, ids=lambda program: program.__name__)
def test_a_refusal_names_its_cause(program):
    ranks.run(be_refused, 2, program)


def test_a_mistyped_strategy_is_refused_at_the_first_call():
    with pytest.raises(ValueError, match=r"DiLoCa.* is not known"), wavelet.patch(exchange="DiLoCa()"):
        nn.Linear(1, 1)(torch.ones(1))


def lose_a_rank(rank, size, number):
    patch = wavelet.patch(update="neighbour")
    script = Script().train(3)
    script.weights()
    dist.barrier()
    if rank == size - 1:
        with patch:
            os.kill(os.getpid(), number)
            signal.pause()
    with pytest.raises(wavelet.ExchangeError, match=f"rank {size - 1}"):
        script.train(5)
    oracle = Oracle("neighbour", size).train(3)
    assert_close(script.weights(), oracle.weights())
    assert_close(script.optimizer.state_dict()["state"], oracle.serial.newest[1].state_dict()["state"])


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT], ids=lambda number: number.name)
def test_a_rank_that_ends_ends_the_other_which_keeps_its_last_whole_update(number, tmp_path):
    assert survive(lose_a_rank, 2, tmp_path, number) != 0
