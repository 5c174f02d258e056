"""Planning each batch before it runs, so that it stays within the budget in every state that the waves can reach.

1. The budget less the resting memory, such as weights and optimizer state, is the room for activations.
2. If that is ample for the plain loop, the batch runs as it would without a budget.
3. Otherwise it does not skip, since a replay would take memory that no plan has. If the plain loop does not fit, the
   batch is split, and its microbatches are trimmed and cut further until they fit.
4. Blocks are recomputed only if the smallest microbatch does not fit without that.
5. A batch that must stay whole gets microbatches inside its modules, or else recomputation.
6. A second wave gets whatever room is left, and its forwards wait at gates for the rest.

For example, a budget of 1,000 MB with 600 MB resting leaves 400 MB. A microbatch of eight texts takes 440 MB, so it is
cut into two of 220 MB. The second forward then runs until it holds 180 MB, and goes on as the first backward frees.
"""

import gc
import math
import traceback
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

from torch.optim import Optimizer

from wavelet._utils._torch import processor
from wavelet.batch.padding import sample_lengths
from wavelet.budget.footprint import Footprint, elements
from wavelet.budget.gates import NewPath
from wavelet.budget.plan import BudgetError
from wavelet.devices.device import Device, RandomState
from wavelet.engine.runner.budget.comparison import FewSamples
from wavelet.engine.runner.budget.cutting import cut_to_fit, fitting_for, rows_or_one
from wavelet.engine.runner.budget.describing import too_small
from wavelet.engine.runner.budget.gating import Gating
from wavelet.engine.runner.budget.inside import InsidePlanner
from wavelet.engine.runner.budget.meter import Meter, may_be_due_to_samples
from wavelet.engine.runner.budget.pacing import Fit, Pacing
from wavelet.engine.runner.budget.plain_loop import FITS, AmpleBatches, PlainLoopMemory
from wavelet.engine.runner.budget.recompute import recomputable
from wavelet.engine.runner.budget.record import PlanRecord
from wavelet.engine.runner.budget.resting import Resting
from wavelet.engine.runner.budget.room import Room
from wavelet.engine.runner.caches import CacheIsRead
from wavelet.engine.runner.choice import BatchChoice
from wavelet.engine.runner.chooser import CheckLimit, Chooser
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.fast_path import FastPath
from wavelet.engine.runner.inside.modules import PlanAgain
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.peers import Peers
from wavelet.exchange import Exchange
from wavelet.microbatches.independence import NUM_SAMPLES, samples_to_check
from wavelet.microbatches.rehearsal import CallsOtherDdp
from wavelet.microbatches.split import Split, SplitRequest
from wavelet.model.snapshot import Snapshot
from wavelet.tape.switches import Switches

_BYTES_PER_SAVED_BYTE = 2
"""A sample's memory in the check as a multiple of its activations, which allows for the backward's temporaries."""
_NO_SKIPPING = "the budget has no room for the replay that skipping may need"
_NO_KERNELS = "the budget has no room for the faster kernels"


class BudgetPlanner:
    """Makes the `BatchChoice` for each batch under a budget.

    Args:
        chooser: Chooses microbatches for speed, which the planner then fits into the budget.
    """

    def __init__(
        self, model: Model, optimizer: Optimizer, device: Device, exchange: Exchange, chooser: Chooser, fast: FastPath
    ) -> None:
        options, waves = chooser.options, chooser.waves
        assert options.memory_limit is not None
        self._model = model
        self._device = device
        self._options = options
        self._chooser = chooser
        self._switches = fast.switches
        self._waves = waves
        budget = options.memory_limit.budget
        self._given_plan = options.memory_limit.plan
        self._count_resting = partial(Resting.of, optimizer=optimizer, device=device, exchange=exchange, waves=waves)
        self._footprints: dict[str, Footprint] = {}
        self.room = Room(model, budget, self._given_plan)
        self.record = PlanRecord(model, self.room, waves, options.settings.accumulate, self._given_plan)
        self.meter = Meter(model, device, options, fast, chooser.clock)
        self.gating = Gating(model, device, waves)
        self.inside = InsidePlanner(model, device, self.meter, chooser.clock, options.timeout)
        self._ample = AmpleBatches(self.gating, self.record, waves)
        self._plain_loop = PlainLoopMemory(self.meter, waves)
        self._pacing = Pacing(model, chooser.scheduler, self.gating, self.room, self.record, waves)
        if model.device.type not in ("cpu", "cuda"):
            raise ValueError(
                f"memory cannot be measured on {model.device.type!r}: leave the budget out, and pass microbatches=N."
            )
        if model.is_sharded and budget is not None and budget.bytes is None:
            raise ValueError("a sharded model needs its budget in bytes, such as '2GiB', or 'auto'.")
        if self._given_plan is not None:
            self._given_plan.check_exchange(exchange.resting_bytes())

    def run[Result](self, context: BatchContext, peers: Peers, run: Callable[[BatchChoice], Result]) -> Result:
        """Plan a batch, and pass the plan to ``run``.

        A forward that does what no measurement has done would break the budget. It is stopped and counts as a
        rehearsal, and the batch is planned again.

        Raises:
            BudgetError: No plan fits. The message gives the smallest budget that would suffice.
        """
        self.inside.begin_batch()
        while True:
            with peers.planning():
                choice = self._plan(context)
            modules, random_state = Snapshot(self._model.module.named_modules()), RandomState(self._device)
            try:
                result = run(choice)
            except (NewPath, PlanAgain, CacheIsRead) as error:
                if isinstance(error, CacheIsRead) and not (self._may_stop and self._keep_caches()):
                    raise
                has_new_path = isinstance(error, NewPath)
                traceback.clear_frames(error.__traceback__)  # they hold the activations, and the waves hold the error
            else:
                self.inside.end_batch()
                return result
            modules.restore()
            random_state.restore()
            gc.collect()  # the error has left the activations in reference cycles
            if has_new_path:
                self.gating.measure_new_path()

    def state_dict(self) -> dict[str, Any]:
        """Return what later plans depend on."""
        measurements = {
            "processor": processor.current().signature(),
            "footprints": {key: footprint.state_dict() for key, footprint in self._footprints.items()},
            "inside": self.inside.state_dict(),
            "keeps_caches": self.meter.keeps_caches,
            "plain_loop": self._plain_loop.state_dict(),
            "writes": self.meter.writes,
            "written_weights": sorted(self.meter.written_weights),
        }
        return {**self.room.state_dict(), "measurements": measurements}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`, but no measurements if the budget or the processor has changed."""
        measured = state["measurements"]
        if not self.room.resume(state) or not measured or measured["processor"] != processor.current().signature():
            return
        self._footprints = {key: Footprint.from_state(stored) for key, stored in measured["footprints"].items()}
        self._plain_loop.load_state_dict(measured["plain_loop"])
        self.inside.load_state_dict(measured["inside"])
        self.meter.keeps_caches = measured["keeps_caches"]
        self.meter.writes = measured.get("writes", False)  # 0.9.0 did not look for writes
        self.meter.written_weights = set(measured.get("written_weights", ()))

    @property
    def _may_stop(self) -> bool:
        """Whether a batch can begin again, without putting the ranks' collectives out of step or repeating a write."""
        return not (self._model.communicates or self.meter.communicates or self.meter.writes)

    def _keep_caches(self) -> bool:
        """Plan from now on without dropping key-value caches, or return False if they were kept already."""
        were_dropped = not self.meter.keeps_caches
        self.meter.keeps_caches = True
        if were_dropped:  # a check may have failed for the same reason
            self._chooser.findings.clear()
        return were_dropped

    def _plan(self, context: BatchContext) -> BatchChoice:
        while True:
            try:
                return self._choose(context)
            except CacheIsRead:
                if not self._keep_caches():
                    raise
            except CallsOtherDdp as error:
                raise ValueError(
                    f"{error}, so its memory cannot be measured: leave the budget out, or give the engine an "
                    "nn.ModuleList of all DDP modules as its model."
                ) from None

    def _choose(self, context: BatchContext) -> BatchChoice:
        resting = self._count_resting(context)
        self.record.measure_baseline(resting)
        memory = self.room.for_batch(context, resting)
        limit = partial(self._limit_of_check, context, memory.room)
        is_free = self._given_plan is None and not self._model.is_sharded
        as_written = partial(self._footprint, self._key(context, is_split=False, switches=None))
        plain = self._plain_loop.within(context, as_written, memory.room) if is_free else None
        if plain is not None and max(plain.ample_bytes, resting.update) <= memory.room:
            return self._ample.gated(self._chooser.choose(context, limit), plain, memory, may_stop=self._may_stop)
        request = self._request(context, memory.room, fits_whole=plain is not None)
        if self._model.is_sharded:  # its microbatches run inside the units
            split = Split.whole(context.batch, self._model.against_microbatches())
        elif request.min_count > 1 or self._options.tuning.asks_for_microbatches:
            split = self._chooser.split(context, request, limit)
        else:
            split = Split.whole(context.batch, FITS)
        for switches, notes in self._switches_to_try(context):
            fit = self._fit(context, split, request, memory.room, switches)
            profile = self.record.profile_of(fit.split, fit.fitting, fit.recomputed, memory)
            # No kernel is worth a second forward that the plain loop would not need.
            is_wasteful = plain is not None and switches is not None and (fit.whole is not None or fit.recomputed > 0)
            if profile.peak <= memory.room and not is_wasteful:
                choice = self._pacing.choice(fit, profile, memory, may_stop=self._may_stop)
                may_skip = self._switches is not None and self._switches.skip is not False
                return choice._replace(notes=(*notes, *choice.notes), unskipped=_NO_SKIPPING if may_skip else "")
        raise BudgetError(
            f"{too_small(profile, resting, fit.split, fit.recomputed)}{self.inside.obstacle(context.kind)}"
        )

    def _switches_to_try(self, context: BatchContext) -> Iterator[tuple[Switches | None, list[str]]]:
        """Yield the kernels without skipping, and then none, each with what the user is told of it."""
        is_cpu = self._model.device.type == "cpu"
        # A given plan was measured without the kernels.
        if self._switches is None or self._given_plan is not None or not is_cpu or context.is_tiny:
            yield None, []
            return
        # The image kernels choose their algorithms by the sizes and the values, so no measurement bounds their memory.
        kernels = replace(self._switches, skip=False, channels_last=False, fast_convolutions=False)
        yield kernels, []
        yield None, [_NO_KERNELS]

    def _request(self, context: BatchContext, room: float, *, fits_whole: bool) -> SplitRequest:
        if room < math.inf:
            min_count = 1 if fits_whole else 2
        else:  # a budget given as a ratio is relative to one wave's part of an update
            min_count = math.ceil(self._waves / self._options.settings.accumulate)
        return replace(self._chooser.request(context, may_skip=False), min_count=min_count)

    def _limit_of_check(self, context: BatchContext, room: float) -> CheckLimit:
        """Return how many samples a check has room for. If those are too few, it recomputes all blocks."""
        if room == math.inf:
            return CheckLimit()
        rows = rows_or_one(context)
        longest = sample_lengths(rows, context.sides).sum(1).argsort(descending=True, stable=True)[:2].tolist()
        blocks = recomputable(self._model.module)
        in_one_block = 0.0
        for recomputed in ((), blocks):
            try:
                per_sample = self.meter.activation_bytes(rows.select(longest), recomputed) / len(longest)
            except Exception as error:
                if not may_be_due_to_samples(error):
                    raise
                per_sample = math.inf  # the check meets the same error, and reports it
            num_fitting = room / max(1, _BYTES_PER_SAVED_BYTE * (per_sample + in_one_block))
            in_one_block = per_sample / max(1, len(blocks))  # a recomputation holds these beside the saved inputs
            if num_fitting >= NUM_SAMPLES:
                break
        return CheckLimit(int(min(NUM_SAMPLES, max(2, num_fitting))), partial(self.meter.recomputing, recomputed))

    def _few_samples(self, context: BatchContext, room: float) -> FewSamples | None:
        """Return as many samples of different lengths as a check has room for, or None if they cannot be found."""
        rows = rows_or_one(context)
        if rows.size < 2:
            return None
        count, saving = self._limit_of_check(context, room)
        return FewSamples(rows.select(samples_to_check(sample_lengths(rows, context.sides).sum(1), count)), saving)

    def _fit(
        self, context: BatchContext, split: Split, request: SplitRequest, room: float, switches: Switches | None
    ) -> Fit:
        """Measure the microbatches, and cut them or recompute blocks until they fit, as far as that is possible."""
        footprints = partial(self._footprint, self._key(context, is_split=split.finding is not None, switches=switches))
        fitting, groups = fitting_for(context, split, self.meter, footprints, room, self._waves, switches)
        if room == math.inf:
            for microbatch in split.microbatches:
                fitting.measure(microbatch.batch, 0, exactly=split.is_whole and not self.room.last_bytes)
            return Fit(split, fitting, recomputed=0)
        rows = rows_or_one(context)
        request = replace(request, overlaps=request.overlaps and self._given_plan is None)
        if split.is_whole and request.min_count > 1 and self._given_plan is None:
            few = partial(self._few_samples, context, room)
            whole = self.inside.choose(context.kind, rows, request, fitting, groups[0], few)
            if whole is not None:
                return Fit(split, whole.as_fitting(fitting, context.batch), len(whole.recomputed), whole)
        if split.finding is not None and not request.count:
            wants_fewest = request.arithmetic is None  # a GPU's kernels should stay large
            groups, in_order = cut_to_fit(context, split, fitting, groups, request.overlaps, wants_fewest=wants_fewest)
            if in_order is not None:
                split = Split.checked(rows, in_order, split.finding, request)
        recomputed = fitting.fewest_recomputed(groups)
        for group in groups:
            fitting.settle(group, recomputed)
        return Fit(split, fitting, recomputed)

    def _key(self, context: BatchContext, *, is_split: bool, switches: Switches | None) -> str:
        """Return the key for a batch's measurements: all that they depend on, except shapes and recomputation."""
        return f"{context.kind}/{is_split}/{self.meter.keeps_caches}/{switches}"

    def _footprint(self, key: str, recomputed: int) -> Footprint:
        if self._given_plan is not None and not self._footprints:  # the plan is for the first batch's kind
            profile = self._given_plan.profile
            measured = [(shapes, profile.bytes) for shapes in profile.shapes]
            timed = elements(profile.shapes[0]), profile.timing(self._waves).seconds
            self._footprints[f"{key}/0"] = Footprint(profile.blocks, [*measured], list(profile.paths), timed=timed)
        return self._footprints.setdefault(f"{key}/{recomputed}", Footprint())
