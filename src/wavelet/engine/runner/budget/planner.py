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

import math
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import Any

from torch.optim import Optimizer

from wavelet.decisions.refusal import Code, Feature, Refusal, Refused, Scope
from wavelet.engine.runner.attempts.attempt import Workspace
from wavelet.engine.runner.budget.cutting import cut_to_fit, fitting_for, rows_or_one
from wavelet.engine.runner.budget.describing import too_small
from wavelet.engine.runner.budget.fitting import Fitting
from wavelet.engine.runner.budget.gating import Gating
from wavelet.engine.runner.budget.inside import InsidePlanner
from wavelet.engine.runner.budget.meter import Meter
from wavelet.engine.runner.budget.pacing import Fit, Pacing
from wavelet.engine.runner.budget.plain_loop import FITS, AmpleBatches, PlainLoopMemory
from wavelet.engine.runner.budget.recompute import recomputable
from wavelet.engine.runner.budget.record import PlanRecord
from wavelet.engine.runner.budget.resting import Resting
from wavelet.engine.runner.budget.room import Room
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.choosing.chooser import Chooser
from wavelet.engine.runner.choosing.fast_paths import FastChoice
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.features.rewritten import fast_path_among
from wavelet.engine.runner.inside.modules import InsideModules
from wavelet.exchange import Exchange
from wavelet.optimizations.ledger import IMAGE_KERNELS
from wavelet.optimizations.microbatches.check_runs import CheckLimit
from wavelet.optimizations.microbatches.retry import Retry
from wavelet.optimizations.microbatches.split import Split, SplitRequest
from wavelet.optimizations.microbatches.verdict import Verdict
from wavelet.optimizations.skipping.fast_path import FastPath
from wavelet.optimizations.skipping.row_counts import compiled_bytes
from wavelet.waves.memory.footprint import Footprint, elements
from wavelet.waves.memory.plan import BudgetError

_NO_ROOM_TO_PACK = Refusal(
    Code.OVER_BUDGET, "the budget has no room for the packed tokens", Feature.TOKENS, Scope.THIS_BATCH
)
_NO_ROOM_FOR_KERNELS = Refusal(Code.OVER_BUDGET, "the budget has no room for its copies", scope=Scope.THIS_BATCH)
_BESIDE_SPLIT_MODULES = Refusal(Code.OVER_BUDGET, "the budget needs microbatches inside modules")
_COPIES_OF_FILTERS = 4
"""In channels-last, torch's backward of a convolution holds its weight and that weight's gradient in two layouts."""


class BudgetPlanner:
    """Makes the `BatchChoice` for each batch under a budget.

    Args:
        chooser: Chooses microbatches and a fast path for speed, which the planner then fits into the budget.
    """

    def __init__(
        self, workspace: Workspace, optimizer: Optimizer, exchange: Exchange, chooser: Chooser, waves: int
    ) -> None:
        model, device, options, *_ = workspace
        assert options.memory_limit is not None
        self._model = model
        self._options = options
        self._chooser = chooser
        self._waves = waves
        budget = options.memory_limit.budget
        self._given_plan = options.memory_limit.plan
        self._count_resting = partial(Resting.of, optimizer=optimizer, device=device, exchange=exchange, waves=waves)
        self._footprints: dict[str, Footprint] = {}
        self._kinds_set_up: set[str] = set()
        self.room = Room(model, budget, self._given_plan)
        self.record = PlanRecord(model, self.room, waves, options.settings.accumulate, self._given_plan)
        self.meter = Meter(model, device, options, options.memory_limit.blocks)
        self.gating = Gating(model, device, waves)
        self.inside = InsidePlanner(model, device, self.meter, options.timeout)
        unbounded = Chooser(model, device, options, waves, chooser.verdicts)
        self.ample = AmpleBatches(unbounded, self.gating, self.record, waves)
        self._plain_loop = PlainLoopMemory(self.meter, waves)
        self._pacing = Pacing(model, chooser, self.gating, self.room, self.record, waves)

        if model.device.type not in ("cpu", "cuda"):
            raise ValueError(
                f"memory cannot be measured on {model.device.type!r}: leave the budget out, and pass microbatches=N."
            )
        if model.is_sharded and budget is not None and budget.bytes is None:
            raise ValueError("a sharded model needs its budget in bytes, such as '2GiB', or 'auto'.")
        if self._given_plan is not None:
            self._given_plan.check_exchange(exchange.resting_bytes())

    def choose(self, context: BatchContext, retry: Retry, *, given: BatchChoice | None = None) -> BatchChoice:
        """Plan a batch. If a choice is ``given``, keep its microbatches and its fast path.

        ``retry`` holds the features that this batch has given up. Planning adds those for which there is no room.

        Raises:
            Refused: The batch must be planned again without a feature.
            BudgetError: No plan fits. The message gives the smallest budget that would suffice.
        """
        resting = self._count_resting(context)
        self.record.measure_baseline(resting)
        memory = self.room.for_batch(context, resting)
        is_free = given is None and self._given_plan is None and self.room.min_count == 1
        as_written = partial(self._footprint, self._key(context, is_split=False, fast=None))
        plain = self._plain_loop.within(context, as_written, memory.room) if is_free else None
        if plain is not None and max(plain.ample_bytes, memory.resting.update) <= memory.room:
            return self.ample.choose(context, retry, plain, memory, CheckLimit(int(memory.room), self.saving))

        request = self._split_request(context, memory.room, fits_whole=plain is not None)
        if given is not None:
            split, verdict, chosen = given.split, None, FastChoice(fast_path_among(given.features), given.refusals)
        else:
            split, verdict = self._split(context, request, retry, memory.room)
            chosen = FastChoice()
            if self._given_plan is None:  # a given plan was measured without the fast path
                split, chosen = self._chooser.fast_path(context, split, verdict, retry)
        fast = chosen.path
        if fast is not None and given is None and self._has_no_room_for_filters(fast, memory.room):
            retry.give_up(map(_NO_ROOM_FOR_KERNELS.of, sorted(IMAGE_KERNELS)))
            return self.choose(context, retry)

        fit = self._fit(context, split, request, retry, memory.room, fast)
        profile = self.record.profile_of(fit.split, fit.fitting, fit.recomputed, memory)
        # Recomputation, or microbatches inside modules, would silently repeat the side effects of layers.
        runs_once = profile.peak <= memory.allowed and fit.whole is None and not fit.recomputed
        if plain is not None and fast is not None and not runs_once:
            return self._without(fast, context, retry)
        if verdict is not None and split.is_whole_because(Code.SIDE_EFFECT) and not runs_once:
            self._chooser.splitter.allow_side_effect(verdict)
            return self.choose(context, retry)
        if profile.peak <= memory.allowed:
            choice = self._pacing.choice(fit, verdict, profile, memory, retry)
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
        """Return a context that saves memory in the forward of a check by recomputing all blocks."""
        return self.meter.recomputing(recomputable(self._model.module))

    def keep_caches(self) -> bool:
        """Plan from now on without dropping key-value caches, or return False if they were kept already."""
        if self.meter.keeps_caches:
            return False
        self.meter.keep_caches(True)
        for verdict in self._chooser.verdicts.values():  # a check may have failed for the same reason
            verdict.forget()
        return True

    def end_batch(self, choice: BatchChoice) -> None:
        """Note that a batch has run."""
        self.inside.end_batch()
        for feature in choice.features:
            if isinstance(feature, InsideModules):
                self.meter.count(feature.num_checks, feature.seconds)
        if choice.ledger is not None:
            self.record.reserve_compiled_code(compiled_bytes(choice.ledger))

    def state_dict(self) -> dict[str, Any]:
        """Return what later plans depend on."""
        return {
            **self.room.state_dict(),
            "footprints": {key: footprint.state_dict() for key, footprint in self._footprints.items()},
            "inside": self.inside.state_dict(),
            "keeps_caches": self.meter.keeps_caches,
            "plain_loop": self._plain_loop.state_dict(),
            "skipping": self.ample.chooser.fast_paths.verdicts.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any], *, is_other_processor: bool) -> None:
        """Restore the result of `state_dict`, but no measurements if the budget or the processor has changed."""
        self.ample.chooser.fast_paths.verdicts.load_state_dict(state.get("skipping", {}))
        if not self.room.resume(state) or is_other_processor:
            return
        self._footprints = {key: Footprint.from_state(stored) for key, stored in state["footprints"].items()}
        self._plain_loop.load_state_dict(state.get("plain_loop", {}))
        if "inside" in state:  # from state version 6 on
            self.inside.load_state_dict(state["inside"])
            self.meter.keep_caches(state["keeps_caches"])

    def _without(self, fast: FastPath, context: BatchContext, retry: Retry) -> BatchChoice:
        """Plan again without skipping or, if there was none, without the kernels."""
        retry.give_up([_NO_ROOM_TO_PACK] if fast.skips else map(_NO_ROOM_FOR_KERNELS.of, fast.parts))
        return self.choose(context, retry)

    def _has_no_room_for_filters(self, fast: FastPath, room: float) -> bool:
        """Whether even a measurement of the image kernels on a few samples would exceed the budget."""
        if IMAGE_KERNELS.isdisjoint(fast.parts):
            return False
        return _COPIES_OF_FILTERS * self._model.largest_filter_bytes() > room

    def _split_request(self, context: BatchContext, room: float, *, fits_whole: bool) -> SplitRequest:
        if room < math.inf:
            min_count = 1 if fits_whole else max(2, self.room.min_count)
            for_checks = int(max(0, room))
        else:  # a budget given as a ratio is relative to one wave's part of an update
            min_count = math.ceil(self._waves / self._options.settings.accumulate)
            for_checks = self.room.last_bytes
        request = self._chooser.splits.request(context, CheckLimit(for_checks, self.saving))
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
    ) -> Fit:
        """Measure the microbatches, and cut them or recompute blocks until they fit, as far as that is possible."""
        footprints = partial(self._footprint, self._key(context, is_split=split.verdict is not None, fast=fast))
        fitting, groups = fitting_for(context, split, self.meter, footprints, room, self._waves, fast)
        if Feature.RECOMPUTATION in retry.refusals:
            fitting = replace(fitting, blocks=())
        if room == math.inf:
            for microbatch in split.microbatches:
                fitting.measure(microbatch.batch, 0, exactly=split.is_whole and not self.room.last_bytes)
            return Fit(split, fitting, recomputed=0)

        request = replace(request, overlaps=request.overlaps and self._waves > 1 and self._given_plan is None)
        if split.is_whole and request.needs_microbatches and self._given_plan is None:
            whole = self.inside.choose(context.kind, rows_or_one(context), request, retry, fitting, groups[0])
            if whole is not None:
                return Fit(split, whole.as_fitting(fitting, context.batch), len(whole.recomputed), whole)
        if split.verdict is not None and not request.count:
            split, groups = self._cut(context, split, request, retry, fitting, groups)
        recomputed = fitting.fewest_recomputed(groups)
        for group in groups:
            fitting.settle(group, recomputed)
        return Fit(split, fitting, recomputed)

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
        wants_fewest = request.is_on_gpu and self.room.min_count == 1  # a GPU's kernels should stay large
        cut = cut_to_fit(context, split.verdict.evidence, fitting, groups, request.overlaps, wants_fewest=wants_fewest)
        if cut.in_order is None:
            return split, cut.longest_first
        split = self._chooser.splits.checked(context, split.verdict, replace(request, fixed=cut.in_order), retry)
        if split.refusal is not None:
            raise Refused(*(FITS if wants_fewest and len(cut.in_order) == 1 else split.refusal))
        return split, cut.longest_first

    def _key(self, context: BatchContext, *, is_split: bool, fast: FastPath | None) -> str:
        """Return the key for a batch's measurements: all that they depend on, except shapes and recomputation."""
        key = f"{context.kind}/{is_split}"
        if self.meter.keeps_caches:
            key += "/caches"
        return key if fast is None else f"{key}/{fast.key()}"

    def _footprint(self, key: str, recomputed: int) -> Footprint:
        if self._given_plan is not None and not self._footprints:  # the plan is for the first batch's kind
            profile = self._given_plan.profile
            measured = [(shapes, profile.bytes) for shapes in profile.shapes]
            timed = elements(profile.shapes[0]), profile.timing(self._waves).seconds
            self._footprints[f"{key}/0"] = Footprint(profile.blocks, [*measured], list(profile.paths), timed=timed)
        return self._footprints.setdefault(f"{key}/{recomputed}", Footprint())


def _left_out(fast: FastPath | None, fit: Fit) -> dict[Feature, Refusal]:
    """Return a refusal for each part of the fast path that was dropped for microbatches inside modules."""
    kept = () if fit.fitting.fast is None else fit.fitting.fast.parts
    return {part: _BESIDE_SPLIT_MODULES.of(part) for part in (fast.parts if fast else ()) if part not in kept}
