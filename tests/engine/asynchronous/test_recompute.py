"""Activation checkpointing: forward code that runs again in a wave's backward, beside the caller's forward."""

import random
import threading
import time
from dataclasses import replace

import numpy
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.support.models import Checkpointed, assert_same, batches, loss, mlp, trained_weights
from tests.support.oracle import Serial
from tests.support.pairs import pairwise
from wavelet.waves.memory.interlock import Interlock

pytestmark = pytest.mark.usefixtures("on_replicas")

RULES = ["predicted", "synchronous", "neighbour", "delayed"]
each_rule = pytest.mark.parametrize("rule", RULES)
each_variant = pytest.mark.parametrize("reentrant", [True, False], ids=["reentrant", "plain"])


def adam(parameters):
    return torch.optim.Adam(parameters, lr=0.01)


def autocasting(model, batch):
    with torch.autocast("cpu", torch.bfloat16):
        return loss(model, batch)


class Nested(nn.Module):
    """A checkpoint inside a checkpoint, both with dropout."""

    def __init__(self, *, reentrant):
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(8, 8)
        self.outer = Checkpointed(
            nn.Sequential(
                nn.Dropout(0.3),
                Checkpointed(nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.3), nn.ReLU()), reentrant=reentrant),
                nn.Linear(8, 8),
                nn.Dropout(0.3),
            ),
            reentrant=reentrant,
        )
        self.last = nn.Linear(8, 4)

    def forward(self, x):
        return self.last(self.outer(self.first(x)))


def compare(model, rule, *, waves=2, loss_function=loss, plain=None, augment=None):
    """Equal to the rule run serially on ``plain``, by default the same model."""
    data = batches(10, size=6)
    torch.manual_seed(3)
    serial = Serial(plain or model, adam, rule=rule, waves=waves, loss=loss_function)
    expected, drawn = [], []
    for batch in data:
        expected.append(serial.step(batch))
        if augment:
            drawn.append(augment())
    torch.manual_seed(3)
    with wavelet.Wavelet(
        model, adam(model.parameters()), loss_function, waves=waves, update=rule, resync=None
    ) as engine:
        steps, drawn_beside = [], []
        for batch in data:
            steps.append(engine.step(batch))
            if augment:
                drawn_beside.append(augment())
        engine.drain()
        assert [step.loss for step in steps] == expected
        assert drawn_beside == drawn
        assert_same(trained_weights(model), [p.detach() for p in serial.newest[0]])
    return serial


@pairwise(rule=RULES, reentrant=(True, False), waves=(2, 3))
def test_nested_checkpoints(rule, reentrant, waves):
    compare(Nested(reentrant=reentrant), rule, waves=waves)


@pairwise(rule=RULES, reentrant=(True, False), waves=(2, 3))
def test_checkpoints_inside_autocast(rule, reentrant, waves):
    """Recomputation sees the autocast state of its own forward (#43102, #50170, #71169)."""
    compare(Nested(reentrant=reentrant), rule, waves=waves, loss_function=autocasting)


class SharedEnds(nn.Module):
    """One weight before and after a checkpoint; the caller stays between them while the other wave recomputes."""

    def __init__(self, *, reentrant, pause):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(8, 8)
        self.inner = Checkpointed(nn.Sequential(nn.Linear(8, 8), nn.ReLU()), reentrant=reentrant)
        self.pause = nn.Identity()
        self.pause.register_forward_hook(lambda *_: time.sleep(pause))
        self.after = nn.Identity()

    def forward(self, x):
        return self.layer(self.after(self.pause(self.inner(self.layer(x)))))


@each_variant
def test_the_casts_that_a_forward_shares_survive_a_recomputation_beside_it(reentrant):
    """Autocast keeps the cast of a weight until its context ends, in a cache that all threads share and clear."""
    compare(
        SharedEnds(reentrant=reentrant, pause=0.02),
        "neighbour",
        loss_function=autocasting,
        plain=SharedEnds(reentrant=reentrant, pause=0),
    )


@pairwise(rule=("predicted", "neighbour", "delayed"), reentrant=(True, False), waves=(2, 3))
def test_statistics_count_once(rule, reentrant, waves):
    """Plain PyTorch updates BatchNorm's statistics again in the recomputation; here they are as without checkpoints."""
    model = mlp(depth=2, checkpointing="reentrant" if reentrant else "plain")
    serial = compare(model, rule, waves=waves, plain=mlp(depth=2))
    assert_same(list(model.buffers()), list(serial.model.buffers()))


@each_variant
@each_rule
def test_the_caller_draws_between_steps(rule, reentrant):
    """An augmentation beside a recomputation that has swapped the global random state."""

    def augment():
        time.sleep(0.001)
        return torch.rand(3).tolist(), random.Random(0).random()

    compare(Nested(reentrant=reentrant), rule, augment=augment)


# What cannot be guarded is refused.


class Drawing(nn.Module):
    """Draws inside a checkpoint."""

    def __init__(self, draw, *, reentrant, preserve=True):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.inner, self.last = nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 4)
        self.draw, self.options = draw, {"use_reentrant": reentrant, "preserve_rng_state": preserve}

    def part(self, x):
        return torch.relu(self.inner(self.draw(x)))

    def forward(self, x):
        return self.last(checkpoint(self.part, self.first(x), **self.options))


def train(model, count=4):
    with wavelet.Wavelet(model, adam(model.parameters()), loss) as engine:
        for batch in batches(count, size=6):
            engine.step(batch)


@pytest.mark.parametrize(
    "draw", [lambda x: x * random.random(), lambda x: x * float(numpy.random.rand())], ids=["random", "numpy"]
)
@each_variant
def test_numbers_that_a_checkpoint_does_not_replay_are_refused(draw, reentrant):
    with pytest.raises(RuntimeError, match="draws from Python's or NumPy's random numbers"):
        train(Drawing(draw, reentrant=reentrant))


@each_variant
def test_dropout_without_a_preserved_random_state_is_refused(reentrant):
    model = Drawing(lambda x: torch.dropout(x, 0.5, True), reentrant=reentrant, preserve=False)
    with pytest.raises(RuntimeError, match="preserve_rng_state=False draws random numbers"):
        train(model)


@each_variant
@each_rule
def test_no_preserved_random_state_is_fine_without_draws(rule, reentrant):
    compare(Drawing(torch.tanh, reentrant=reentrant, preserve=False), rule)


@each_variant
def test_an_error_inside_a_recomputation_is_the_users_own(reentrant):
    """Raised with its own type, and the caller's forward is not left waiting for the recomputation lock."""

    def draw(x):
        if threading.current_thread().name.startswith("wavelet"):
            raise KeyError("in a checkpoint")
        return x * 1

    with pytest.raises(KeyError, match="in a checkpoint"):
        train(Drawing(draw, reentrant=reentrant), count=8)


def test_a_checkpoint_that_begins_later_than_the_first_batches():
    """The first batches recompute nothing: the guard must not depend on having seen it there."""

    class Later(nn.Module):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.layer = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.5), nn.Linear(8, 4))
            self.register_buffer("count", torch.zeros((), dtype=torch.long))

        def forward(self, x):
            self.count += 1
            return checkpoint(self.layer, x, use_reentrant=False) if self.count > 4 else self.layer(x)

    compare(Later(), "neighbour", augment=lambda: torch.rand(3).tolist())


class Slow(nn.Module):
    """A checkpoint that takes long to recompute, beside draws of the caller's forward."""

    def __init__(self, pause):
        super().__init__()
        torch.manual_seed(0)
        self.layer, self.drop, self.pause = nn.Linear(8, 4), nn.Dropout(0.5), pause

    def part(self, x):
        x = self.drop(self.layer(x))
        if threading.current_thread() is not threading.main_thread():
            self.pause()
        return self.drop(x)

    def forward(self, x):
        return self.drop(checkpoint(self.part, x, use_reentrant=False))


def test_another_thread_waits_without_lending_the_recompute_lock():
    """It would lend what the caller's forward is using."""

    def run(*, watched):
        model, waiting = Slow(lambda: time.sleep(0.002)), []
        torch.manual_seed(3)
        with wavelet.Wavelet(model, adam(model.parameters()), loss) as engine:
            for batch in batches(12):
                step = engine.step(batch)
                if watched:
                    waiting.append(threading.Thread(target=step.wait))
                    waiting[-1].start()
            engine.drain()
            for thread in waiting:
                thread.join()
        return trained_weights(model)

    assert_same(run(watched=True), run(watched=False))


def test_a_recomputation_longer_than_the_timeout_is_an_error_and_no_race():
    """The forward beside it must not go on as if nothing were the matter."""
    wake = threading.Event()
    model = Slow(lambda: wake.wait())  # noqa: PLW0108 – the method of a lock cannot be copied
    with pytest.raises(wavelet.NoProgressError):
        engine = wavelet.Wavelet(model, adam(model.parameters()), loss, timeout=0.2)
        try:
            for batch in batches(4):
                engine.step(batch)
        finally:
            wake.set()
    for thread in threading.enumerate():
        if thread.name.startswith("wavelet "):
            thread.join()


def test_a_model_that_recomputes_under_autocast_is_one_block():
    """Also for a profile whose batches ran in the caller's thread: a gate inside would let casts be cleared."""
    model = mlp(checkpointing="plain", norm=False)
    found = wavelet.profile(model, loss, batches(1)[0], autocast=torch.bfloat16)
    assert found.num_blocks == 1 and sorted(found.timings) == [1, 2]


def test_checkpointing_that_a_plan_under_autocast_does_not_know_is_refused():
    class Switched(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers, self.again = nn.ModuleList(nn.Linear(8, 8) for _ in range(6)), False

        def forward(self, x):
            for layer in self.layers:
                x = checkpoint(layer, x, use_reentrant=False) if self.again else layer(x)
            return x

    def held_up(model, batch):
        value = loss(model, batch)
        value.register_hook(lambda _: time.sleep(0.01))  # so that the next forward comes to its gate first
        return value

    model, data = Switched(), batches(1, size=400)[0]
    found = wavelet.profile(model, loss, data, autocast=torch.bfloat16)
    model.again = True
    last = found.num_blocks  # a forward waits before this block alone, whatever the processor's kernels take
    plan = wavelet.plan(found, "1x", 2, update="predicted")  # without a rule, the engine would make other gates
    plan = replace(plan, interlock=Interlock(((0,),) * (last - 1) + ((last,),)))
    engine = wavelet.Wavelet(model, adam(model.parameters()), held_up, autocast=torch.bfloat16, plan=plan)
    engine.runtime._device.forwards_wait = False  # or no forward would run beside a recomputation
    with engine, pytest.raises(ValueError, match=r"recomputes .* under autocast"):
        for _ in range(40):
            engine.step(data)
