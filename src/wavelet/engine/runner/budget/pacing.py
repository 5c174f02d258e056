"""Choosing the waves of microbatches that fit into a budget, and the gates at which their forwards wait.

For example, two microbatches of 220 MB have a room of 400 MB. The second forward runs until it holds 180 MB, and goes
on as the first backward frees. With a room of 250 MB they would wait so much that they get one wave.
"""

from dataclasses import replace
from functools import lru_cache, partial
from itertools import pairwise
from statistics import median
from typing import NamedTuple

import torch

from wavelet.budget.costs import chain_of
from wavelet.budget.footprint import peak_of
from wavelet.budget.interlock import Interlock, least_budget
from wavelet.budget.profile import Profile
from wavelet.budget.search import best_interlock, interlock_between
from wavelet.engine.runner.budget.fitting import Fitting
from wavelet.engine.runner.budget.gating import GatedBatch, Gating
from wavelet.engine.runner.budget.inside import WholeBatchPlan
from wavelet.engine.runner.budget.recompute import recomputable
from wavelet.engine.runner.budget.record import PlanRecord
from wavelet.engine.runner.budget.room import BatchMemory, Room
from wavelet.engine.runner.choice import BatchChoice
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.scheduler import Scheduler
from wavelet.microbatches.split import Split
from wavelet.waves import schedules
from wavelet.waves.schedules import Schedule

_LEAST_FOR_OVERLAP = 1.25
"""The activation memory, as a multiple of one microbatch's peak, below which two waves are slower than one."""

_best_interlock = lru_cache(best_interlock)
_least_budget = lru_cache(least_budget)


class Fit(NamedTuple):
    """Microbatches whose memory is known, and the number of blocks that they recompute.

    Args:
        fitting: Holds the memory bound of each microbatch, and the switches with which it was measured.
        whole: The plan of a whole batch that has microbatches inside modules or runs under FSDP; otherwise None.
    """

    split: Split
    fitting: Fitting
    recomputed: int
    whole: WholeBatchPlan | None = None


class Pacing:
    """Turns a `Fit` into a `BatchChoice` with a schedule and gates, and reports it to the `PlanRecord`.

    Args:
        scheduler: Chooses the schedule, if memory allows several waves.
    """

    def __init__(
        self, model: Model, scheduler: Scheduler, gating: Gating, room: Room, record: PlanRecord, waves: int
    ) -> None:
        self._model = model
        self._scheduler = scheduler
        self._gating = gating
        self._room = room
        self._record = record
        self._waves = waves
        self._has_given_plan = record.plan is not None

    def choice(self, fit: Fit, profile: Profile, memory: BatchMemory, *, may_stop: bool) -> BatchChoice:
        """Choose the schedule of microbatches that fit, and the gates at which their forwards wait.

        ``profile`` has the most memory of any microbatch at each block, and ``memory`` has the bytes available to this
        batch. ``may_stop`` says whether a forward may be stopped, to plan the batch again.
        """
        bounds = fit.fitting.bounds(fit.split, fit.recomputed)
        # With two waves each pair of microbatches has its own gates, so that small ones wait less than the largest.
        has_gates_by_pair = self._waves == 2 and not self._has_given_plan
        typical_peak = median(map(peak_of, bounds)) if has_gates_by_pair else profile.peak
        is_tight = not self._has_given_plan and memory.room < _LEAST_FOR_OVERLAP * typical_peak
        schedule = self._schedule(fit, is_tight=is_tight)

        interlock = self._interlock(profile, schedule, memory, is_timed=fit.whole is None)
        chains = [chain_of(replace(profile, bytes=bound), self._waves) for bound in bounds]
        interlocks = [interlock] * len(bounds)
        if has_gates_by_pair and schedule.waves == 2:
            interlocks[1:] = [
                interlock_between(ahead, behind, self._room.last_bytes) for ahead, behind in pairwise(chains)
            ]
        gated = GatedBatch(fit.split, fit.fitting, fit.recomputed, chains, interlocks, may_stop)
        inside = fit.whole and fit.whole.inside and replace(fit.whole.inside, may_stop=may_stop)
        notes: tuple[str, ...] = ()
        if fit.recomputed:
            notes = (f"the budget needs {fit.recomputed} of {len(recomputable(self._model.module))} blocks recomputed",)
        watch = partial(self._gating.watch, gated)
        return BatchChoice(fit.split, schedule, fit.fitting.switches, notes, watch, inside, is_bounded=True)

    def _schedule(self, fit: Fit, *, is_tight: bool) -> Schedule:
        if not fit.recomputed and not is_tight:
            # Weight gradients that wait for the other wave would hold memory.
            return self._scheduler.schedule(fit.split, shares_work=False)
        schedule = schedules.serial(len(fit.split.microbatches), torch.get_num_threads())
        return schedule if fit.split.is_whole else replace(schedule, reason="the budget has no room for a second")

    def _interlock(self, profile: Profile, schedule: Schedule, memory: BatchMemory, *, is_timed: bool) -> Interlock:
        """Return the gates that the largest microbatch needs, and note the plan."""
        allowed = self._room.allowed(profile, memory)
        chain = chain_of(profile, self._waves)
        if schedule.waves > 1:
            interlock = _best_interlock(chain, self._waves, int(max(profile.peak, allowed)))
        else:  # at every gate a forward waits until all earlier microbatches are done
            all_done = (profile.num_blocks + 1,) * (self._waves - 1)
            interlock = Interlock((all_done,) * profile.num_blocks)
        most_held = _least_budget(chain, interlock)
        self._record.note(profile, interlock, memory, most_held, schedule.microbatches, is_timed=is_timed)
        return interlock
