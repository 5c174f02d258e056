"""Planning each batch before it runs, so that it stays within the budget in every state that the waves can reach.

1. The budget less the resting memory, such as weights and optimizer state, is the room for activations.
2. If that is ample for the plain loop, the batch runs as it would without a budget.
3. Otherwise its fast path keeps only the parts whose memory can be measured. It is split if that pays or if the plain
   loop does not fit, and its microbatches are cut further until they fit.
4. Blocks are recomputed only if the smallest microbatch does not fit without that.
5. A batch that must stay whole gets microbatches inside its modules, or else recomputation.
6. A second wave gets whatever room is left, and its forwards wait at gates for the rest.

For example, a budget of 1,000 MB with 600 MB resting leaves 400 MB. A microbatch of eight texts takes 440 MB, so it is
cut into two of 220 MB. The second forward then runs until it holds 180 MB, and goes on as the first backward frees.
"""

from __future__ import annotations

import logging
import math
import mmap
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import lru_cache, partial
from itertools import pairwise
from statistics import median
from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer

from wavelet.devices import Device, bytes_of, tensors_in
from wavelet.devices.batches import parts_of
from wavelet.engine.common.options import Options
from wavelet.engine.synchronous.budget.cutting import cut_to_fit, fitting_for, rows_or_one
from wavelet.engine.synchronous.budget.describing import profile_of, too_small
from wavelet.engine.synchronous.budget.fitting import Fitting
from wavelet.engine.synchronous.budget.gating import GatedBatch, Gating
from wavelet.engine.synchronous.budget.inside import InsidePlanner, WholeBatchPlan
from wavelet.engine.synchronous.budget.meter import Meter
from wavelet.engine.synchronous.budget.plain_loop import PlainBatch, PlainLoopMemory
from wavelet.engine.synchronous.budget.recompute import recomputable
from wavelet.engine.synchronous.budget.resting import Resting
from wavelet.engine.synchronous.choosing.choice import BatchChoice
from wavelet.engine.synchronous.choosing.chooser import Chooser
from wavelet.engine.synchronous.choosing.fast_paths import FastChoice
from wavelet.engine.synchronous.context import BatchContext
from wavelet.engine.synchronous.features.interface import RecomputedBlocks
from wavelet.engine.synchronous.features.rewritten import fast_path_among
from wavelet.engine.synchronous.inside.modules import InsideModules
from wavelet.engine.synchronous.model import Model
from wavelet.exchange import Exchange
from wavelet.waves import schedules
from wavelet.waves.memory.available import resident_bytes
from wavelet.waves.memory.costs import SMALL_BYTES, chain_of, one_wave_bytes, predict
from wavelet.waves.memory.footprint import Footprint, elements, peak_of
from wavelet.waves.memory.interlock import Interlock, least_budget
from wavelet.waves.memory.plan import BudgetError, Plan, at_least
from wavelet.waves.memory.profile import Profile, model_print
from wavelet.waves.memory.search import best_interlock, interlock_between
from wavelet.waves.microbatches.check_runs import CheckLimit
from wavelet.waves.microbatches.retry import Retry
from wavelet.waves.microbatches.split import Split, SplitRequest
from wavelet.waves.microbatches.verdict import Verdict
from wavelet.waves.refusal import Code, Feature, Refusal, Refused, Scope
from wavelet.waves.schedules import Schedule
from wavelet.waves.skipping.fast_path import FastPath

logger = logging.getLogger("wavelet")

_FITS = Refusal(Code.SLOWER_ON_GPU, "the whole batch fits in the budget")
_NO_ROOM_TO_PACK = Refusal(
    Code.OVER_BUDGET, "the budget has no room for the packed tokens", Feature.TOKENS, Scope.THIS_BATCH
)
_NO_ROOM_FOR_KERNELS = Refusal(Code.OVER_BUDGET, "the budget has no room for its copies", scope=Scope.THIS_BATCH)
_BESIDE_SPLIT_MODULES = Refusal(Code.OVER_BUDGET, "the budget needs microbatches inside modules")
_ONE_WAVE = Refusal(Code.OVER_BUDGET, "the budget has room for one wave", Feature.SECOND_WAVE)
_LEAST_FOR_OVERLAP = 1.25
"""The room, in microbatches, below which two waves wait so much for each other that one is faster."""
_ALLOWANCE = 128 * 2**20
"""For kernels that are yet to be loaded, and for the buffers of BLAS and of the profiler."""
_HOLES = 8
"""The heap is taken to have holes of one part in so many of what is allocated."""
_SAVED_BUDGET_EXCESS = 1.1
"""How much more than an automatic budget the saved one may be. Free memory varies a little between runs."""

_best_interlock = lru_cache(best_interlock)
_least_budget = lru_cache(least_budget)


class _Memory(NamedTuple):
    """The bytes that one batch has to plan with.

    Args:
        resting: what is held beside activations.
        batch: for the batch itself.
        allowed: for activations; infinite under a ratio, which follows from the microbatches.
        room: the same, but less after an allocation has failed.
    """

    resting: Resting
    batch: int
    allowed: float
    room: float


class _Fit(NamedTuple):
    """Microbatches whose memory is known, and the number of blocks that they recompute."""

    split: Split
    fitting: Fitting
    recomputed: int
    whole: WholeBatchPlan | None = None


class BudgetPlanner:
    """Makes the `BatchChoice` for each batch under a budget.

    Attributes:
        plan: of the batch that has taken the most memory so far.
        meter: measures microbatches.
        gating: holds each forward to the plan.
        inside: plans microbatches inside modules.
        unbounded: chooses for the batches that have ample room. It shares only the verdicts on splitting.
    """

    def __init__(
        self,
        model: Model,
        optimizer: Optimizer,
        device: Device,
        exchange: Exchange,
        options: Options,
        chooser: Chooser,
        waves: int,
    ) -> None:
        assert options.request is not None
        self._model = model
        self._options = options
        self._chooser = chooser
        self._waves = waves
        self._budget = options.request.budget
        self._given_plan = options.request.plan
        self._count_resting = partial(Resting.of, model, optimizer, device, exchange, waves=waves)
        self._footprints: dict[str, Footprint] = {}
        self._kinds_set_up: set[str] = set()
        self._baseline: int | None = None  # the process's other memory
        self._last_bytes = 0  # for activations, in the last plan
        self._last_count = 1  # of its microbatches
        self._cap = math.inf  # on those bytes, after an allocation has failed
        self._min_count = 1  # likewise
        self.plan = self._given_plan
        self.meter = Meter(model, device, options, options.request.blocks)
        self.gating = Gating(model, device, waves)
        self.inside = InsidePlanner(model, device, self.meter, options.timeout)
        self.unbounded = Chooser(model, device, options, waves, chooser.verdicts)
        self._plain_loop = PlainLoopMemory(self.meter, waves)

        if model.device.type not in ("cpu", "cuda"):
            raise ValueError(
                f"memory cannot be measured on {model.device.type!r}: leave the budget out, and pass microbatches=N."
            )
        if model.is_sharded and self._budget is not None and self._budget.bytes is None:
            raise ValueError("a sharded model needs its budget in bytes, such as '2GiB', or 'auto'.")
        if self._given_plan is not None:
            self._given_plan.check_exchange(exchange.resting_bytes())

    def choose(self, context: BatchContext, retry: Retry, *, given: BatchChoice | None = None) -> BatchChoice:
        """Plan a batch; ``given`` has microbatches and a fast path that must stay as they are.

        Raises:
            Refused: the batch must be planned again without a feature.
            BudgetError: nothing fits; the message gives the smallest budget that would.
        """
        memory = self._memory_for(context)
        is_free = given is None and self._given_plan is None and self._min_count == 1
        plain = self._measure_plain_loop(context, memory.room) if is_free else None
        if plain is not None and max(plain.ample_bytes, memory.resting.update) <= memory.room:
            return self._as_without_budget(context, retry, plain, memory)

        request = self._split_request(context, memory.room, fits_whole=plain is not None)
        if given is not None:
            split, verdict, chosen = given.split, None, FastChoice(fast_path_among(given.features), given.refusals)
        else:
            split, verdict = self._split(context, request, retry, memory.room)
            chosen = FastChoice()
            if self._given_plan is None:  # which was measured as the model is written
                split, chosen = self._chooser.fast_path(context, split, verdict, retry)
        fast = chosen.path

        fit = self._fit(context, split, request, retry, memory.room, fast)
        profile = self._profile_of(fit, memory)
        # A recomputation, or microbatches inside modules, would repeat the side effects of layers without a word.
        runs_once = profile.peak <= memory.allowed and fit.whole is None and not fit.recomputed
        if plain is not None and fast is not None and not runs_once:
            return self._without(fast, context, retry)
        if verdict is not None and split.is_whole_because(Code.SIDE_EFFECT) and not runs_once:
            self._chooser.splitter.allow_side_effect(verdict)
            return self.choose(context, retry)
        if profile.peak <= memory.allowed:
            choice = self._gated_choice(fit, verdict, profile, memory, retry)
            return choice._replace(refusals={**chosen.refusals, **_left_out(fast, fit), **choice.refusals})
        if fast is not None and given is None:
            return self._without(fast, context, retry)
        if verdict := self._chooser.verdicts.get(context.kind):
            verdict.count_batch(was_split=False)  # an inconclusive check must come due again, although nothing runs
        split = fit.split
        for feature in (Feature.INSIDE, Feature.RECOMPUTATION):
            if (refusal := retry.refusals.get(feature)) and refusal.code is Code.DIFFERENT_RESULT:
                split = split.with_note(f"it does without {feature} because {refusal.text}")
        error = too_small(profile, memory.resting, split, fit.recomputed)
        raise BudgetError(f"{error}{self.inside.obstacle(context.kind)}") from retry.cause

    def saving(self) -> AbstractContextManager[None]:
        """Surround the forward of a check, in which all blocks are then recomputed."""
        return self.meter.recomputing(recomputable(self._model.module))

    def keep_caches(self) -> bool:
        """Plan from now on without dropping key-value caches, or return False if they were kept already."""
        if self.meter.keeps_caches:
            return False
        self.meter.keep_caches(True)
        for verdict in self._chooser.verdicts.values():  # a check may have failed for the same reason
            verdict.forget()
        return True

    def shrink(self) -> None:
        """An allocation has failed: plan with half of what the last batch was allowed to hold."""
        if self._last_bytes:
            self._cap = min(self._cap, self._last_bytes) / 2
            self._min_count = 2 * self._last_count

    def end_batch(self, choice: BatchChoice) -> None:
        """Note that a batch has run."""
        self.inside.end_batch()
        for feature in choice.features:
            if isinstance(feature, InsideModules):
                self.meter.count(feature.num_checks, feature.seconds)

    def state_dict(self) -> dict[str, Any]:
        """Return what later plans depend on."""
        return {
            "bytes": self._budget and self._budget.bytes,
            "cap": self._cap,
            "used": self._last_bytes,
            "min_count": self._min_count,
            "footprints": {key: footprint.state_dict() for key, footprint in self._footprints.items()},
            "inside": self.inside.state_dict(),
            "keeps_caches": self.meter.keeps_caches,
            "plain_loop": self._plain_loop.state_dict(),
            "skipping": self.unbounded.fast_paths.verdicts.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore it, unless the budget is another. An automatic budget is the saved one while that still fits."""
        self.unbounded.fast_paths.verdicts.load_state_dict(state.get("skipping", {}))
        budget, saved_bytes = self._budget, state["bytes"]
        may_grow_to = _SAVED_BUDGET_EXCESS * (budget.bytes or 0) if budget and budget.is_auto else 0
        if budget and saved_bytes and saved_bytes <= may_grow_to:
            self._budget = replace(budget, bytes=saved_bytes)
            logger.info("budget='auto' continues with the saved %s", at_least(saved_bytes))
        if saved_bytes != (self._budget and self._budget.bytes):
            return
        self._footprints = {key: Footprint.from_state(stored) for key, stored in state["footprints"].items()}
        self._cap = state["cap"]
        self._last_bytes = state["used"]
        self._min_count = state["min_count"]
        self._plain_loop.load_state_dict(state.get("plain_loop", {}))
        if "inside" in state:  # from state version 6 on
            self.inside.load_state_dict(state["inside"])
            self.meter.keep_caches(state["keeps_caches"])

    def _measure_plain_loop(self, context: BatchContext, room: float) -> PlainBatch | None:
        whole = Split.whole(context.batch, _FITS)
        return self._plain_loop.within(context, whole, partial(self._footprint, self._key(context, whole, None)), room)

    def _as_without_budget(
        self, context: BatchContext, retry: Retry, plain: PlainBatch, memory: _Memory
    ) -> BatchChoice:
        """Return the choice that no budget has a part in. Its forwards wait nowhere, but must take a measured path."""
        choice = self.unbounded.choose(context, retry, CheckLimit(int(memory.room), self.saving))
        count = len(choice.split.microbatches)
        profile = self._profile_of(_Fit(plain.split, plain.fitting, recomputed=0), memory)
        no_gates = Interlock(((0,) * (self._waves - 1),) * profile.num_blocks)
        chains = [chain_of(profile, self._waves)] * count
        watch = partial(self.gating.watch, GatedBatch(choice.split, plain.fitting, 0, chains, [no_gates] * count))
        self._note_plan(profile, no_gates, memory, max(plain.ample_bytes, profile.peak), count, is_timed=False)
        return choice._replace(watch=watch, room=int(memory.room) + memory.resting.gradients)

    def _without(self, fast: FastPath, context: BatchContext, retry: Retry) -> BatchChoice:
        """Plan again without skipping or, if there was none, without the kernels."""
        retry.give_up([_NO_ROOM_TO_PACK] if fast.skips else map(_NO_ROOM_FOR_KERNELS.of, fast.parts))
        return self.choose(context, retry)

    def _profile_of(self, fit: _Fit, memory: _Memory) -> Profile:
        return profile_of(
            fit.split,
            fit.fitting,
            fit.recomputed,
            memory.resting,
            memory.batch,
            device=self._model.device.type,
            waves=self._waves,
            given=self._given_plan,
        )

    def _memory_for(self, context: BatchContext) -> _Memory:
        resting = self._count_resting(accumulates=context.accumulates, fused=context.fuses_update)
        if self._baseline is None:
            self._baseline = self._measure_baseline(resting)
        # The batch is held twice: as it was given, and as microbatches.
        on_device = (tensor for tensor in tensors_in(context.batch) if tensor.device == self._model.device)
        batch_bytes = 2 * sum(map(bytes_of, on_device))
        allowed: float
        if (plan := self._given_plan) is not None:
            allowed = plan.budget_bytes - plan.resting_bytes - plan.profile.batch_bytes - SMALL_BYTES
        elif self._budget is not None and self._budget.bytes is not None:
            allowed = self._budget.bytes - resting.total - batch_bytes - SMALL_BYTES
        else:
            allowed = math.inf
        return _Memory(resting, batch_bytes, allowed, room=min(self._cap, allowed))

    def _measure_baseline(self, resting: Resting) -> int:
        """Return the resident memory of the process beside the model's tensors; 0 where that is not known."""
        if self._model.device.type != "cpu" or not resident_bytes():
            return 0
        for parameter in self._model.parameters:  # weights in a mapped file are resident only once they have been read
            for part in parts_of(parameter):
                _read_pages(part)
        return max(0, resident_bytes() - resting.parameters - resting.buffers) + _ALLOWANCE

    def _split_request(self, context: BatchContext, room: float, *, fits_whole: bool) -> SplitRequest:
        if room < math.inf:
            min_count = 1 if fits_whole else max(2, self._min_count)
            for_checks = int(max(0, room))
        else:  # a ratio is relative to one wave's part of an update
            min_count = math.ceil(self._waves / self._options.settings.accumulate)
            for_checks = self._last_bytes
        request = self._chooser.split_request(context, CheckLimit(for_checks, self.saving))
        return replace(request, min_count=min_count, needs_microbatches=not fits_whole)

    def _split(
        self, context: BatchContext, request: SplitRequest, retry: Retry, room: float
    ) -> tuple[Split, Verdict | None]:
        """Split a batch. An inconclusive check is repeated at once if it has met a forward's one-time setup."""
        split, verdict = self._chooser.split(context, request, retry)
        if verdict is None or not verdict.checks.num_inconclusive:
            return split, verdict
        if room == math.inf or context.kind in self._kinds_set_up:
            return split, verdict
        self._kinds_set_up.add(context.kind)
        if not self.meter.set_up(rows_or_one(context)):
            return split, verdict
        verdict.forget()
        return self._chooser.split(context, request, retry)

    def _fit(
        self,
        context: BatchContext,
        split: Split,
        request: SplitRequest,
        retry: Retry,
        room: float,
        fast: FastPath | None,
    ) -> _Fit:
        """Measure the microbatches, and cut them or recompute blocks until they fit, as far as that is possible."""
        footprints = partial(self._footprint, self._key(context, split, fast))
        fitting, groups = fitting_for(context, split, self.meter, footprints, room, self._waves, fast)
        if Feature.RECOMPUTATION in retry.refusals:
            fitting = replace(fitting, blocks=())
        if room == math.inf:
            for microbatch in split.microbatches:
                fitting.measure(microbatch.batch, 0, exactly=split.is_whole and not self._last_bytes)
            return _Fit(split, fitting, recomputed=0)

        request = replace(request, overlaps=request.overlaps and self._waves > 1 and self._given_plan is None)
        if split.is_whole and request.needs_microbatches and self._given_plan is None:
            whole = self.inside.choose(context.kind, rows_or_one(context), request, retry, fitting, groups[0])
            if whole is not None:
                return _Fit(split, whole.as_fitting(fitting, context.batch), len(whole.recomputed), whole)
        if split.verdict is not None and not request.count:
            split, groups = self._cut(context, split, request, retry, fitting, groups)
        recomputed = fitting.fewest_recomputed(groups)
        for group in groups:
            fitting.settle(group, recomputed)
        return _Fit(split, fitting, recomputed)

    def _cut(
        self,
        context: BatchContext,
        split: Split,
        request: SplitRequest,
        retry: Retry,
        fitting: Fitting,
        groups: list[list[int]],
    ) -> tuple[Split, list[list[int]]]:
        """Return microbatches that are small enough, and their samples. Raises `Refused` if they may not run."""
        assert split.verdict is not None
        wants_fewest = request.is_on_gpu and self._min_count == 1  # its kernels should stay large
        cut = cut_to_fit(context, split.verdict.evidence, fitting, groups, request.overlaps, wants_fewest=wants_fewest)
        if cut.in_order is None:
            return split, cut.longest_first
        split = self._chooser.checked_split(context, split.verdict, replace(request, fixed=cut.in_order), retry)
        if split.refusal is not None:
            raise Refused(*(_FITS if wants_fewest and len(cut.in_order) == 1 else split.refusal))
        return split, cut.longest_first

    def _key(self, context: BatchContext, split: Split, fast: FastPath | None) -> str:
        """Return what a measurement is valid for, apart from its shapes and its recomputation."""
        key = f"{context.kind}/{split.verdict is not None}"
        if self.meter.keeps_caches:
            key += "/caches"
        return key if fast is None else f"{key}/{fast.key()}"

    def _footprint(self, key: str, recomputed: int) -> Footprint:
        if self._given_plan is not None and not self._footprints:  # it was measured for the first batch's kind
            profile = self._given_plan.profile
            measured = [(shapes, profile.bytes) for shapes in profile.shapes]
            timed = elements(profile.shapes[0]), profile.timing(self._waves).seconds
            self._footprints[f"{key}/0"] = Footprint(profile.blocks, [*measured], list(profile.paths), timed=timed)
        return self._footprints.setdefault(f"{key}/{recomputed}", Footprint())

    def _gated_choice(
        self, fit: _Fit, verdict: Verdict | None, profile: Profile, memory: _Memory, retry: Retry
    ) -> BatchChoice:
        """Choose the schedule of microbatches that fit, and the gates at which their forwards wait."""
        bounds = fit.fitting.bounds(fit.split, fit.recomputed)
        # With two waves each pair of microbatches has its own gates, so that small ones need not wait as the largest.
        has_gates_by_pair = self._waves == 2 and self._given_plan is None
        typical_peak = median(map(peak_of, bounds)) if has_gates_by_pair else profile.peak
        is_tight = self._given_plan is None and memory.room < _LEAST_FOR_OVERLAP * typical_peak
        split, schedule = self._schedule(fit, verdict, retry, is_tight=is_tight)

        interlock = self._interlock(profile, schedule, memory, is_timed=fit.whole is None)
        chains = [chain_of(replace(profile, bytes=bound), self._waves) for bound in bounds]
        interlocks = [interlock] * len(bounds)
        if has_gates_by_pair and schedule.waves == 2:
            interlocks[1:] = [interlock_between(ahead, behind, self._last_bytes) for ahead, behind in pairwise(chains)]
        watch = partial(self.gating.watch, GatedBatch(split, fit.fitting, fit.recomputed, chains, interlocks))

        fast = fit.fitting.fast
        if fast is not None:
            fast = replace(fast, gates=fit.fitting.footprint(fit.recomputed).gates(self._model.module))
        features = self._chooser.in_order(split, schedule, fast)
        if fit.whole is not None and fit.whole.inside is not None:
            features += (fit.whole.inside,)
        if fit.recomputed:
            features += (RecomputedBlocks(),)
        # An audit's plain loop frees each gradient at once, so the room for all of them is its own too.
        for_gradients = 0 if self._model.is_sharded else memory.resting.gradients
        room = int(min(memory.room, self._allowed(profile, memory))) + for_gradients
        refusals = {Feature.SECOND_WAVE: _ONE_WAVE} if fit.recomputed or is_tight else {}
        return BatchChoice(split, schedule, verdict, features, watch, room=room, is_bounded=True, refusals=refusals)

    def _schedule(self, fit: _Fit, verdict: Verdict | None, retry: Retry, *, is_tight: bool) -> tuple[Split, Schedule]:
        """Return the chooser's schedule, or one wave with the reason added to that of the split."""
        split = fit.split
        refusal = retry.refusals.get(Feature.SECOND_WAVE)
        if not (fit.recomputed or is_tight or refusal):
            schedule = self._chooser.schedule(split, verdict, shares_work=False)  # postponed work would hold memory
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

    def _interlock(self, profile: Profile, schedule: Schedule, memory: _Memory, *, is_timed: bool) -> Interlock:
        """Return the gates that the largest microbatch needs, and note the plan."""
        allowed = self._allowed(profile, memory)
        chain = chain_of(profile, self._waves)
        if schedule.waves > 1:
            interlock = _best_interlock(chain, self._waves, int(max(profile.peak, min(self._cap, allowed))))
        else:  # at every gate a forward waits until those before it are done
            all_done = (profile.num_blocks + 1,) * (self._waves - 1)
            interlock = Interlock((all_done,) * profile.num_blocks)
        most_held = _least_budget(chain, interlock)
        self._note_plan(profile, interlock, memory, most_held, schedule.microbatches, is_timed=is_timed)
        return interlock

    def _note_plan(
        self, profile: Profile, interlock: Interlock, memory: _Memory, most_held: int, count: int, *, is_timed: bool
    ) -> None:
        """Keep what a batch of ``count`` microbatches may hold, and keep `plan` up to date."""
        self._last_bytes = most_held
        self._last_count = count
        one_wave = one_wave_bytes(profile)
        beside_activations = one_wave - profile.peak
        peak = most_held + beside_activations
        if self._outgrows_plan(peak, one_wave, memory.resting):
            speed = predict(profile, interlock, "synchronous", count) if is_timed else 0.0
            step_budget = int(self._allowed(profile, memory)) + beside_activations
            self._publish(profile, interlock, memory.resting, peak, step_budget, speed)

    def _allowed(self, profile: Profile, memory: _Memory) -> float:
        """Return the bytes for activations. Those of a ratio are known only once the microbatches are."""
        if self._budget is None:
            return memory.allowed
        one_wave = one_wave_bytes(profile)
        return self._budget.step_bytes(one_wave=one_wave, resting=memory.resting.total) - (one_wave - profile.peak)

    def _outgrows_plan(self, peak: int, one_wave: int, resting: Resting) -> bool:
        """Whether `plan` no longer describes the largest batch. A given one stays unless it is exceeded."""
        if self.plan is None or peak > self.plan.peak_step_bytes:
            return True
        if self.plan is self._given_plan:
            return False
        return resting.total != self.plan.resting_bytes or one_wave > self.plan.one_wave_step_bytes

    def _publish(
        self, profile: Profile, interlock: Interlock, resting: Resting, peak: int, step_budget: int, speed: float
    ) -> None:
        total = resting.total + step_budget
        earlier_peak = 0 if self.plan is None else self.plan.peak_step_bytes
        self.plan = Plan(
            self._waves,
            "synchronous",
            self._options.settings.accumulate,
            interlock,
            total,
            resting.total,
            one_wave_bytes(profile),
            min(max(peak, earlier_peak), step_budget),
            speed,
            None,
            replace(profile, model=model_print(self._model.module)),
            self._baseline + total // _HOLES if self._baseline else 0,
        )


def _left_out(fast: FastPath | None, fit: _Fit) -> dict[Feature, Refusal]:
    """Return the refusals of the parts that microbatches inside modules have cost a fast path."""
    kept = () if fit.fitting.fast is None else fit.fitting.fast.parts
    return {part: _BESIDE_SPLIT_MODULES.of(part) for part in (fast.parts if fast else ()) if part not in kept}


def _read_pages(tensor: torch.Tensor) -> None:
    """Read a byte in each page of a dense tensor's memory, whatever its dtype is."""
    if tensor.is_cpu:
        memory = torch.empty(0, dtype=torch.uint8, device="cpu").set_(tensor.untyped_storage())
        memory[:: mmap.PAGESIZE].sum()
