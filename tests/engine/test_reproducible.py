"""Execution is asynchronous and the result is not: whatever the timing, no bit changes."""

import hashlib

import pytest
import torch
from torch import nn

import wavelet
from tests.support.models import batches, loss, mlp
from tests.support.timing import Delays, busy_cores


class SleepyBlock(nn.Module):
    """An identity that sleeps in the forward and in the backward."""

    def __init__(self, delay):
        super().__init__()
        self.delay = delay

    def forward(self, x):
        self.delay()
        if (x := x.view_as(x)).requires_grad:  # a custom function would keep the default rule on one wave
            x.grad_fn.register_prehook(lambda _: self.delay() and None)
        return x


def run(seed, *, norm=True, checkpointing=None, overlaps=False, **options):
    """A hash of all that a run gives: losses, weights, buffers, and the random numbers that follow."""
    delay = Delays(seed)
    parts = []
    for part in mlp(norm=norm, checkpointing=checkpointing):
        parts += [SleepyBlock(delay), part]
    model = nn.Sequential(*parts)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    optimizer.register_step_pre_hook(delay)
    torch.manual_seed(5)
    digest = hashlib.sha256()
    with busy_cores(seed), wavelet.Wavelet(model, optimizer, loss, **options) as engine:
        steps = [engine.step(batch) for batch in batches(12)]
        digest.update(torch.rand(1).numpy().tobytes())
    assert not overlaps or (engine.schedule.name, engine.schedule.waves) == ("tick-tock", options.get("waves", 2))
    digest.update(repr([step.loss for step in steps]).encode())
    for tensor in [*model.parameters(), *model.buffers()]:
        digest.update(tensor.detach().numpy().tobytes())
    return digest.hexdigest()


@pytest.mark.ci_cases("*-2")
@pytest.mark.parametrize("waves", [2, 3])
@pytest.mark.parametrize("rule", ["predicted", "neighbour", "delayed"])
def test_a_run(rule, waves):
    resync = 2 if rule == "neighbour" else None
    assert len({run(seed, waves=waves, update=rule, resync=resync) for seed in range(3)}) == 1


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("waves", [2, 3])
def test_a_run_under_the_default_rule(large_models, waves):
    torch.set_num_threads(waves)
    assert len({run(seed, norm=False, waves=waves, microbatches="auto", overlaps=True) for seed in range(3)}) == 1


@pytest.mark.ci_cases("*plain*")
@pytest.mark.parametrize("autocast", [None, torch.bfloat16])
@pytest.mark.parametrize("checkpointing", ["reentrant", "plain"])
def test_a_run_that_recomputes(checkpointing, autocast):
    """Recomputation swaps the global random state, and leaves an autocast whose casts the caller's forward shares."""
    options = {"norm": False, "checkpointing": checkpointing, "update": "delayed", "autocast": autocast}
    assert len({run(seed, **options) for seed in range(3)}) == 1


@pytest.mark.ci_cases("plain")
@pytest.mark.parametrize("checkpointing", [None, "plain"])
def test_a_run_within_a_budget(large_models, checkpointing):
    """Batches wait in gates, in the middle of a forward."""
    options = {"norm": False, "checkpointing": checkpointing, "budget": "1x", "overlaps": checkpointing is None}
    assert len({run(seed, **options) for seed in range(3)}) == 1
