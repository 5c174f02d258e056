"""Choosing the waves of microbatches that fit into a budget, and the gates at which their forwards wait.

For example, two microbatches of 220 MB have a room of 400 MB. The second forward runs until it holds 180 MB, and goes
on as the first backward frees. With a room of 250 MB they would wait so much that they get one wave.
"""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache, partial
from itertools import pairwise
from statistics import median
from typing import NamedTuple

import torch

from wavelet.decisions.refusal import Code, Feature, Refusal
from wavelet.engine.runner.budget.fitting import Fitting
from wavelet.engine.runner.budget.gating import GatedBatch, Gating
from wavelet.engine.runner.budget.inside import WholeBatchPlan
from wavelet.engine.runner.budget.recompute import recomputable
from wavelet.engine.runner.budget.record import PlanRecord
from wavelet.engine.runner.budget.room import BatchMemory, Room
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.choosing.chooser import Chooser
from wavelet.engine.runner.features.interface import RecomputedBlocks
from wavelet.engine.runner.model import Model
from wavelet.optimizations.microbatches.retry import Retry
from wavelet.optimizations.microbatches.split import Split
from wavelet.optimizations.microbatches.verdict import Verdict
from wavelet.waves import schedules
from wavelet.waves.memory.costs import chain_of
from wavelet.waves.memory.footprint import peak_of
from wavelet.waves.memory.interlock import Interlock, least_budget
from wavelet.waves.memory.profile import Profile
from wavelet.waves.memory.search import best_interlock, interlock_between
from wavelet.waves.schedules import Schedule

_ONE_WAVE = Refusal(Code.OVER_BUDGET, "the budget has room for one wave", Feature.SECOND_WAVE)
_LEAST_FOR_OVERLAP = 1.25
"""The activation memory, as a multiple of one microbatch's peak, below which two waves are slower than one."""

_best_interlock = lru_cache(best_interlock)
_least_budget = lru_cache(least_budget)


class Fit(NamedTuple):
    """Microbatches whose memory is known, and the number of blocks that they recompute.

    Args:
        fitting: Holds the memory bound of each microbatch, and the fast path with which it was measured.
        whole: The plan of a whole batch that has microbatches inside modules or runs under FSDP; otherwise None.
    """

    split: Split
    fitting: Fitting
    recomputed: int
    whole: WholeBatchPlan | None = None


class Pacing:
    """Turns a `Fit` into a `BatchChoice` with a schedule and gates, and reports it to the `PlanRecord`.

    Args:
        chooser: Chooses the schedule, if memory allows several waves.
    """

    def __init__(
        self, model: Model, chooser: Chooser, gating: Gating, room: Room, record: PlanRecord, waves: int
    ) -> None:
        self._model = model
        self._chooser = chooser
        self._gating = gating
        self._room = room
        self._record = record
        self._waves = waves
        self._has_given_plan = record.plan is not None

    def choice(
        self, fit: Fit, verdict: Verdict | None, profile: Profile, memory: BatchMemory, retry: Retry
    ) -> BatchChoice:
        """Choose the schedule of microbatches that fit, and the gates at which their forwards wait.

        ``profile`` has the most memory of any microbatch at each block, and ``memory`` has the bytes available to this
        batch.
        """
        bounds = fit.fitting.bounds(fit.split, fit.recomputed)
        # With two waves each pair of microbatches has its own gates, so that small ones wait less than the largest.
        has_gates_by_pair = self._waves == 2 and not self._has_given_plan
        typical_peak = median(map(peak_of, bounds)) if has_gates_by_pair else profile.peak
        is_tight = not self._has_given_plan and memory.room < _LEAST_FOR_OVERLAP * typical_peak
        split, schedule = self._schedule(fit, verdict, retry, is_tight=is_tight)

        interlock = self._interlock(profile, schedule, memory, is_timed=fit.whole is None)
        chains = [chain_of(replace(profile, bytes=bound), self._waves) for bound in bounds]
        interlocks = [interlock] * len(bounds)
        if has_gates_by_pair and schedule.waves == 2:
            interlocks[1:] = [
                interlock_between(ahead, behind, self._room.last_bytes) for ahead, behind in pairwise(chains)
            ]
        watch = partial(self._gating.watch, GatedBatch(split, fit.fitting, fit.recomputed, chains, interlocks))

        fast = fit.fitting.fast
        if fast is not None:
            fast = replace(fast, gates=fit.fitting.footprint(fit.recomputed).gates(self._model.module))
        features = self._chooser.in_order(split, schedule, fast)
        if fit.whole is not None and fit.whole.inside is not None:
            features += (fit.whole.inside,)
        if fit.recomputed:
            features += (RecomputedBlocks(),)
        # An audit's plain loop frees each gradient at once, so it may also use the memory reserved for gradients.
        for_gradients = 0 if self._model.is_sharded else memory.resting.gradients
        room = int(min(memory.room, self._room.allowed(profile, memory))) + for_gradients
        has_lost_wave = not split.is_whole and (fit.recomputed or is_tight)
        refusals = {Feature.SECOND_WAVE: _ONE_WAVE} if has_lost_wave else {}
        return BatchChoice(split, schedule, verdict, features, watch, room=room, is_bounded=True, refusals=refusals)

    def _schedule(self, fit: Fit, verdict: Verdict | None, retry: Retry, *, is_tight: bool) -> tuple[Split, Schedule]:
        """Return the split and its schedule. If only one wave may run, the split gets a note that says why."""
        split = fit.split
        refusal = retry.refusals.get(Feature.SECOND_WAVE)
        if not (fit.recomputed or is_tight or refusal):
            # Weight gradients that wait for the other wave would hold memory.
            schedule = self._chooser.scheduler.schedule(split, verdict, shares_work=False)
            schedules.validate(schedule, microbatches=len(split.microbatches), bounded=True)
            return split, schedule
        if fit.recomputed:
            num_blocks = len(recomputable(self._model.module))
            split = split.with_note(f"the budget needs {fit.recomputed} of {num_blocks} blocks recomputed")
        elif refusal:
            split = split.with_note(f"there is one wave because {refusal.text}")
        elif not split.is_whole:
            split = split.with_note(_ONE_WAVE.text)
        return split, schedules.serial(len(split.microbatches), torch.get_num_threads())

    def _interlock(self, profile: Profile, schedule: Schedule, memory: BatchMemory, *, is_timed: bool) -> Interlock:
        """Return the gates that the largest microbatch needs, and note the plan."""
        allowed = self._room.allowed(profile, memory)
        chain = chain_of(profile, self._waves)
        if schedule.waves > 1:
            interlock = _best_interlock(chain, self._waves, int(max(profile.peak, self._room.capped(allowed))))
        else:  # at every gate a forward waits until all earlier microbatches are done
            all_done = (profile.num_blocks + 1,) * (self._waves - 1)
            interlock = Interlock((all_done,) * profile.num_blocks)
        most_held = _least_budget(chain, interlock)
        self._record.note(profile, interlock, memory, most_held, schedule.microbatches, is_timed=is_timed)
        return interlock
