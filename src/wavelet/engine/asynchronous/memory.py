"""Keeps the asynchronous runtime within a memory budget: profiles batches, makes a plan and gates the forwards."""

import functools
from collections import deque
from dataclasses import replace
from typing import Any

from wavelet._utils.text.warnings import BudgetWarning, warn
from wavelet.budget.budget import Budget
from wavelet.budget.costs import predict
from wavelet.budget.edges import BlockEdges
from wavelet.budget.gates import Passage
from wavelet.budget.plan import Plan, make_plan
from wavelet.budget.request import Request
from wavelet.devices import Device
from wavelet.devices.allocator import allocator_in_use
from wavelet.engine.asynchronous.profiler import MakeEdges, Profiler, Watch
from wavelet.engine.asynchronous.wave import Wave, WaveGroup
from wavelet.model.compiling import is_compiled
from wavelet.waves.progress_events import Event, timed
from wavelet.waves.rules.rule import UpdateRule

BATCHES_TO_TIME = 6
"""The batches per wave, after planning, on which the waves' contention is measured."""


class Memory:
    """Keeps a budget, or lets batches run freely if there is none.

    Args:
        request: The user's budget or plan, or None.
        waves: The waves whose forwards are gated.
    """

    def __init__(self, request: Request | None, waves: WaveGroup, rule: UpdateRule, device: Device) -> None:
        self._request, self._waves, self._rule, self._device = request, waves, rule, device
        self.plan: Plan | None = None
        self.log: list[Event] | None = None
        self._free = Watch()
        self._edges: MakeEdges | None = None
        self._passages: deque[Passage] = deque(maxlen=waves.num_waves - 1)
        self._timed: list[Event] | None = None
        self._batches_to_time = 0
        if request is not None:
            with waves[0].tensors.installed():
                coarse = is_compiled(waves[0].tensors.model)
            self.profiler = Profiler(waves, rule, device, request.blocks, coarse=coarse)
            if request.plan is not None:
                request.plan.check_exchange(rule.exchange.resting_bytes())
                self.profiler.adopt(request.plan.profile)
                self._install(request.plan)

    def watch(self, wave: Wave, number: int, batch: Any, *, updates: bool) -> Watch:
        """Return how to observe and gate the next batch of ``wave``. If it must run alone, wait for the others.

        ``updates`` says whether an update follows the batch. A batch on which the profiler measures something, its
        *lesson*, runs alone. Once there is a plan, the other batches get a `Passage`, which pauses their forward until
        earlier backwards have freed enough memory.
        """
        if self._request is None:
            return self._free
        first = wave.sets_up(updates=updates)
        lesson = None if wave.num_batches == 0 else self.profiler.lesson(wave, batch, updates=updates, first=first)
        if lesson is not None or first or self.plan is None:
            self._waves.turns.wait(lambda: self._waves.idle)
            return self.profiler.watch(lesson, wave, batch) if lesson else self._free
        ahead, turns = list(self._passages), self._waves.turns
        log = self._timed if self.log is None else self.log
        passage = Passage(number, wave.index, self.plan.interlock, ahead, turns, self._device, log)
        return Watch(passage, self._edges)

    def watch_path(self, wave: Wave, batch: Any) -> Watch:
        """Return how to observe a batch that is repeated after `NewPath`, once nothing else runs."""
        self._waves.turns.wait(lambda: self._waves.idle)
        return self.profiler.watch("bytes", wave, batch)

    def after_submit(self, watch: Watch, wave: Wave, batch: Any, *, updates: bool) -> None:
        """Record the measurements of a batch that was just submitted, and plan once there are enough.

        Raises:
            BudgetError: The budget is below what one wave needs.
        """
        if isinstance(watch.watcher, Passage):
            self._passages.appendleft(watch.watcher)
            self._time()
        elif watch.lesson is not None:
            self.profiler.learn(watch, wave, batch, updates=updates)
            self._passages.clear()
            if self.profiler.enough:
                self._install(self._make_plan())
                if self._waves.num_waves > 1:
                    self._timed, self._batches_to_time = [], BATCHES_TO_TIME * self._waves.num_waves

    def record(self, *, every_edge: bool = True) -> list[Event]:
        """Start logging events into the returned list. All waves must be idle.

        Args:
            every_edge: Whether to hook all block boundaries, at a small cost, instead of only those that gate a wave.
        """
        assert self.plan is not None
        self._timed, self.log = None, []
        if every_edge:
            self._watch_edges(self.plan)
        return self.log

    def stop_recording(self) -> None:
        """Stop logging events. All waves must be idle."""
        assert self.plan is not None
        assert self.log is not None
        self.log[:] = timed(self.log, self._device)
        self.log = None
        self._install(self.plan)

    def replan(self, budget: str) -> None:
        """Switch to another budget. All waves must be idle."""
        self._install(self._make_plan(Budget.of(budget)))

    def _make_plan(self, budget: Budget | None = None) -> Plan:
        assert self._request is not None
        budget = budget or self._request.budget
        if budget is None:
            assert self._request.plan is not None
            budget = Budget(bytes=self._request.plan.budget_bytes)
        rule = self._rule
        profile, waves, accumulate = self.profiler.profile(), self._waves.num_waves, rule.settings.accumulate
        return make_plan(profile, budget, waves, update=rule.name, accumulate=accumulate)

    def _install(self, plan: Plan) -> None:
        """Gate later batches by ``plan``. All waves must be idle."""
        is_new, self.plan = self.plan is None, plan
        self._watch_edges(plan)
        if is_new and plan.waves > 1:
            if plan.profile.num_blocks == 1:
                warn(_one_block(plan), BudgetWarning)
            if self._device.device.type == "cpu" and allocator_in_use() == "glibc":
                _warn_of_glibc()

    def _watch_edges(self, plan: Plan) -> None:
        """Hook the block boundaries that the interlock needs, or all boundaries while events are logged."""
        profile, interlock = plan.profile, plan.interlock
        which: dict[str, set[int]] = {}
        if self.log is None:
            which = {"blocks": interlock.gates(), "positions": {p for entry in interlock.entries for p in entry}}
        model = self._waves[0].tensors.model
        self._edges = functools.partial(BlockEdges, model, profile.blocks, profile.paths or None, **which)

    def _time(self) -> None:
        """Correct the predicted speed by the waves' measured contention, once, some batches after planning."""
        if self._timed is None:
            return
        self._batches_to_time -= 1
        if self._batches_to_time:
            return
        plan = self.plan
        assert plan is not None
        self.profiler.time(self._timed)
        self._timed = None
        profile = self.profiler.profile()
        predicted = predict(profile, plan.interlock, plan.update, plan.accumulate)
        self.plan = replace(plan, profile=profile, samples_per_second=predicted)


@functools.cache  # once is enough
def _warn_of_glibc() -> None:
    warn(
        "a budget bounds what PyTorch allocates; under glibc the process may keep a multiple of that, as one wave "
        "frees what another allocated: start it with WAVELET_CPU_ALLOCATOR=pool to bound that too.",
        BudgetWarning,
    )


def _one_block(plan: Plan) -> str:
    return (
        "the model is one block to wavelet, so under this budget each forward waits for the whole previous backward: "
        f"{plan.samples_per_second:.4g} samples/s are predicted. Blocks are found in a model that is not compiled and "
        "calls its submodules once each."
    )
