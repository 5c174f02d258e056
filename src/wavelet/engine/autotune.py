"""Chooses the number of waves by timing and profiling runtimes on copies of the weights."""

import copy
import gc
import itertools
import time
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from wavelet._utils.text.warnings import BudgetWarning, ScheduleWarning, TrainingWarning, warn
from wavelet._utils.turns import Spread, take_turns
from wavelet.batch.samples import Part, Samples
from wavelet.budget import Request
from wavelet.budget.budget import Budget
from wavelet.budget.plan import WORTH_A_WAVE, make_plan
from wavelet.budget.profile import Profile, Smaller, Timing
from wavelet.devices import make_device, move
from wavelet.devices.device import RandomState
from wavelet.engine.asynchronous.model_checks import check_model
from wavelet.engine.asynchronous.runtime import AsynchronousRuntime
from wavelet.engine.asynchronous.tensors import WaveTensors
from wavelet.engine.common.options import LossFunction
from wavelet.engine.common.runtime import Runtime
from wavelet.engine.common.tool import without_tool
from wavelet.microbatches.write_log import WriteLog
from wavelet.model.snapshot import Snapshot
from wavelet.optimizers.optimizer_copy import OptimizerCopy
from wavelet.waves.update_rules import RULES

SECONDS_TO_COMPARE = 1.0
ROUNDS = 3
NUM_TIMED = 4
"""The number of batches that a profile times."""
NUM_BESIDE = 6
"""The number of batches per wave that are timed to measure how much concurrent waves slow each other down."""

Make = Callable[..., AsynchronousRuntime]


def choose_waves(engine: Runtime, batch: Any) -> int:
    """Choose one or two waves by measuring both on copies of the weights, with the engine's first batch."""
    options, request = engine.options, engine.options.memory_limit
    model, optimizer = engine.model, engine.optimizer
    settings, accumulate = options.settings, engine.accumulate
    batch = move(batch, None, copy=True)  # the loss function may modify the batch in place
    whole_rounds = RULES[engine.update].whole_rounds
    try:
        parts = Samples().divide(batch, 2) if whole_rounds and accumulate == 1 else [Part(batch, None)]
    except ValueError as error:
        warn(f"waves='auto' uses one wave: the batch cannot be split in two, as {error}.", ScheduleWarning)
        return 1

    def make(model: nn.Module, optimizer: Optimizer, count: int, request: Request | None = None) -> AsynchronousRuntime:
        alone = replace(
            options,
            loss=loss,
            settings=replace(settings, accumulate=accumulate, resync=None),
            grad_scaler=copy.deepcopy(options.grad_scaler),
            after_update=None,
            memory_limit=request,
            exchange=None,
            chosen=False,
        )
        return AsynchronousRuntime(model, optimizer, None, alone, count)

    with untouched(model), undoing_writes(without_tool(options.loss)) as loss:
        if request is None:
            systems = {1: partial(make, count=1), 2: partial(make, count=2)}
            rates = compare(systems, model, optimizer, [batch])
            return 2 if rates[2] > WORTH_A_WAVE * rates[1] else 1

        def budgeted(model: nn.Module, optimizer: Optimizer, count: int) -> AsynchronousRuntime:
            return make(model, optimizer, count, replace(request, budget=Budget(ratio=count)))

        if whole_rounds:  # profile both wave counts on half the batch, which is what each of two waves gets
            batch, accumulate = parts[0].batch, 2
        profiles: dict[int, Profile] = {}
        for count in (1, 2):
            profiles[count] = profile_with(budgeted, model, optimizer, batch, count, profiles)
    assert request.budget is not None
    whole = merged(profiles, None)
    return make_plan(whole, request.budget, update=engine.update, accumulate=engine.accumulate).waves


def compare(
    systems: Mapping[Any, Callable[[nn.Module, Optimizer], Any]],
    model: nn.Module,
    optimizer: Optimizer,
    batches: Sequence[Any],
    seconds: float = SECONDS_TO_COMPARE,
    on_round: Callable[[], None] = lambda: None,
) -> dict[Any, float]:
    """Return each system's batches per second, as the median of alternating rounds on copies of the weights.

    Args:
        systems: Factories of the training loops to compare, by name. A factory takes a model and an optimizer, and
            returns a context manager with ``step(batch)`` and ``drain()``.
        batches: The batches to cycle through.
        seconds: The minimum duration of one round of one system.
        on_round: Called after each round of each system.
    """

    def measure(name: Any, _round: int) -> float:
        with trial(model, optimizer) as own, systems[name](model, own) as loop:
            rate = _rate(loop, batches, seconds)
        on_round()
        return rate

    return {name: Spread.of(rates).median for name, rates in take_turns(systems, ROUNDS, measure).items()}


def _rate(loop: Any, batches: Sequence[Any], seconds: float) -> float:
    source = itertools.cycle(batches)
    for batch in itertools.islice(source, 8):  # warm up: lazy state, caches, and first batches that do not overlap
        loop.step(batch)
    loop.drain()
    start, count = time.perf_counter(), 0
    while time.perf_counter() - start < seconds or count < 4:
        loop.step(next(source))
        count += 1
    loop.drain()
    return count / (time.perf_counter() - start)


def profile_with(
    make: Make,
    model: nn.Module,
    optimizer: Optimizer | None,
    batch: Any,
    count: int,
    before: dict[int, Profile],
) -> Profile:
    """Profile a runtime with ``count`` waves, using the same blocks as the earlier profiles in ``before``.

    ``make(model, optimizer, count)`` builds that runtime with a memory budget, so that it measures its first batches.
    It gets the model and the optimizer of a `trial`.
    """
    with trial(model, optimizer) as own, make(model, own, count) as engine:
        profiler = engine.memory.profiler
        for known in before.values():
            profiler.blocks = known.blocks
        profiler.num_timed, profiler.last = NUM_TIMED, profiler.last + NUM_TIMED
        while engine.plan is None:
            engine.step(batch)
        for budget in (f"{count}x", "1x") if count > 1 else ():
            engine.drain()
            engine.memory.replan(budget)
            events = engine.memory.record(every_edge=False)
            for _ in range(NUM_BESIDE * count):
                engine.step(batch)
            engine.drain()
            profiler.time(events, freely=budget != "1x", tightly=budget == "1x")
        return profiler.profile()


def merged(profiles: dict[int, Profile], smaller: Smaller | None) -> Profile:
    """Merge profiles of the same blocks, keeping the timing of each wave count and the largest memory sizes."""
    first = profiles[min(profiles)]
    timings: dict[int, Timing] = {}
    bytes_ = first.bytes
    for count, profile in profiles.items():
        timings[count] = profile.timings[count]
        bytes_ = bytes_.most(profile.bytes)
    return replace(first, timings=timings, bytes=bytes_, smaller=smaller)


@contextmanager
def untouched(model: nn.Module) -> Iterator[None]:
    """Hide the side effects of a measurement: restore the random state and release unused memory afterwards.

    Budget warnings are suppressed, since the user gave no budget. So are the warnings about training the copies.
    """
    device = make_device(check_model(model, num_waves=1), 1)
    state = RandomState(device)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", BudgetWarning)
            warnings.simplefilter("ignore", ScheduleWarning)
            warnings.simplefilter("ignore", TrainingWarning)
            yield
    finally:
        state.restore()
        gc.collect()  # engines contain reference cycles
        device.give_back()  # or the allocator would keep the copies' memory on top of what training needs


@contextmanager
def undoing_writes(loss: LossFunction) -> Iterator[LossFunction]:
    """Yield a loss whose writes, as to a teacher outside the model, are undone at the end.

    Only its first call is watched, since later ones are timed.
    """
    writes = WriteLog()
    unused = [writes]

    def watched(model: nn.Module, batch: Any) -> Any:
        with unused.pop() if unused else nullcontext():
            return loss(model, batch)

    try:
        yield watched
    finally:
        writes.undo()


@contextmanager
def trial(model: nn.Module, optimizer: Optimizer | None) -> Iterator[Optimizer]:
    """Give a model copies of its tensors, and yield an optimizer for those. Afterwards its modules are as they were."""
    snapshot, theirs = Snapshot(model.named_modules()), list(model.parameters())
    tensors = WaveTensors(model)
    try:
        with tensors.installed():
            if optimizer is None:
                yield torch.optim.SGD(tensors.parameters, lr=1e-9)
            else:
                yield OptimizerCopy(optimizer, theirs, tensors.parameters).optimizer
    finally:
        snapshot.restore()
