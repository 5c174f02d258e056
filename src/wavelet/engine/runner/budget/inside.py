"""Plans a batch that must stay whole but does not fit: some modules run as microbatches, and others are recomputed.

1. The outermost modules that treat their samples independently are tried first. While the batch does not fit with
   them, they are refused, so that the modules inside them are tried.
2. If what the loss holds beside the microbatches leaves them too little room, other blocks are recomputed.
3. The whole loss is compared with the plain loop's. If a module's microbatches change it, the batch is planned again.

For example, a language model under a loss that ranks 64 texts returns logits of shape (64, 100, 50000), which alone
exceed the budget. It is refused, and its backbone runs as microbatches, whose outputs are (64, 100, 768).
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from torch import nn

from wavelet.batch.cost import elements_of
from wavelet.batch.rows import Rows
from wavelet.batch.shapes import shapes_in
from wavelet.budget.costs import SMALL_BYTES
from wavelet.budget.footprint import Footprint, elements, peak_of, single_block
from wavelet.budget.recorders import BlockBytes, BlockSeconds
from wavelet.devices import Device
from wavelet.engine.runner.budget.comparison import FewSamples, LossComparison
from wavelet.engine.runner.budget.fitting import Fitting
from wavelet.engine.runner.budget.meter import Meter, may_be_due_to_samples
from wavelet.engine.runner.budget.whole import WholeBatch
from wavelet.engine.runner.inside.checking import TWO_DO_NOT_FIT
from wavelet.engine.runner.inside.history import ModuleHistory
from wavelet.engine.runner.inside.modules import InsideModules
from wavelet.engine.runner.model import Model
from wavelet.microbatches.finding import MAX_CHECKS
from wavelet.microbatches.rehearsal import RehearsalClock
from wavelet.microbatches.split import SplitRequest
from wavelet.tape.switches import Switches
from wavelet.waves.executor import Executor

_OUTPUTS_DO_NOT_FIT = "its outputs do not fit"
_ROOM_FOR_CHECK = 3
"""The memory that checking a module needs, in multiples of one sample's activations: two samples and temporaries."""
_MAX_HELD = 0.6
"""The largest share of the activation memory that may be held outside the microbatches before blocks are recomputed.

With less room the microbatches would be so small that they cost more time than recomputing does.
"""
_LARGE_OUTPUTS = 1 / 8
"""A module's outputs above this share of the activation memory may be what keeps the loss from fitting."""
_UNTIMED = BlockSeconds(forward=(1.0,), backward=(2.0,), update=0.0)
"""A placeholder for timings that are not measured. A backward takes about twice as long as its forward."""


class WholeBatchPlan(NamedTuple):
    """How a whole batch runs within a budget.

    Args:
        inside: Runs modules as microbatches, or None if no module runs that way.
        recomputed: The blocks that are recomputed for the whole batch.
        peak: The peak bytes of activations. With microbatches this is all of the room, since they fill what is left.
        switches: The options of the tape with which the batch was measured, or None.
    """

    inside: InsideModules | None
    recomputed: Sequence[nn.Module]
    peak: int
    switches: Switches | None

    def as_fitting(self, fitting: Fitting, batch: Any) -> Fitting:
        """Return a copy of ``fitting`` in which the model is a single block with this plan's peak."""
        shapes = shapes_in(batch)
        footprint = Footprint((None,), [(shapes, single_block(self.peak))], timed=(elements(shapes), _UNTIMED))
        return replace(fitting, footprint=lambda _: footprint, blocks=self.recomputed, switches=self.switches)


class InsidePlanner:
    """Finds the `WholeBatchPlan` of each batch.

    Attributes:
        executor: The executor that recomputes the modules' microbatches in the backward.
    """

    def __init__(self, model: Model, device: Device, meter: Meter, clock: RehearsalClock, timeout: float) -> None:
        self._model = model
        self._device = device
        self._meter = meter
        self._clock = clock
        self._timeout = timeout
        self._histories: dict[str, ModuleHistory] = {}  # by the kind of batch
        # For each kind, the elements of the smallest batch that has needed microbatches inside modules.
        self._needed: dict[str, int] = {}
        self._footprints: dict[str, Footprint] = {}
        self._num_inconclusive: Counter[str] = Counter()  # the comparisons that have shown nothing, by the kind
        self.executor = Executor(model.device, timeout)

    def choose(
        self,
        kind: str,
        rows: Rows,
        request: SplitRequest,
        fitting: Fitting,
        samples: list[int],
        few: Callable[[], FewSamples | None],
    ) -> WholeBatchPlan | None:
        """Return a plan if the batch runs with microbatches inside modules or under FSDP, and otherwise None.

        Plans and measurements are remembered for each ``kind`` of batch.

        Args:
            request: The settings for splitting each call of a module.
            fitting: Measures the batch's memory, and knows the room for activations and the blocks that may be
                recomputed.
            samples: The indices of all samples, the longest first.
            few: Returns the samples to compare with the plain loop, if that is due.
        """
        room = int(max(0, fitting.room))
        if not self._may_split_modules():
            request = replace(request, count=1)
        if self._model.is_sharded:
            return self._compared_plan(kind, rows, request, fitting, room, few)
        if request.count == 1:
            return None
        if not self._is_needed(kind, rows.batch) and fitting.peak(samples, 0, room) <= room:
            return None
        try:
            plan = self._compared_plan(kind, rows, request, fitting, room, few)
        except Exception as error:
            if not may_be_due_to_samples(error):
                raise
            return None  # the loss rejects the placeholder outputs of the measurement
        return plan if plan.inside else None

    def obstacle(self, kind: str) -> str:
        """Return a sentence on why the outermost module that was tried cannot run as microbatches, or an empty one."""
        history = self._histories.get(kind)
        if history is None or not history.refused:
            return ""
        name, refusal = next(iter(history.refused.items()))
        return f" {repr(name) if name else 'The model'} cannot run as microbatches because {refusal}."

    def begin_batch(self) -> None:
        """Forget the modules that were refused for a batch that then did not run."""
        for history in self._histories.values():
            history.revert()

    def end_batch(self) -> None:
        """Keep the modules' refusals, since a batch has run with them."""
        for history in self._histories.values():
            history.confirm()

    def state_dict(self) -> dict[str, Any]:
        """Return what later plans depend on."""
        return {
            "modules": {kind: history.state_dict() for kind, history in self._histories.items()},
            "footprints": {key: footprint.state_dict() for key, footprint in self._footprints.items()},
            "needed": dict(self._needed),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        self._histories = {kind: ModuleHistory.from_state(stored) for kind, stored in state["modules"].items()}
        self._footprints = {key: Footprint.from_state(stored) for key, stored in state["footprints"].items()}
        self._needed = dict(state["needed"])

    def _may_split_modules(self) -> bool:
        model = self._model
        if model.wrappers:  # DDP would see each microbatch's backward
            return False
        if model.is_compiled():  # compiled code does not call the modules' forwards
            return False
        return not model.needs_own_backward()

    def _is_needed(self, kind: str, batch: Any) -> bool:
        """Whether a batch is over half as large as one that has needed microbatches inside modules.

        Such a batch is not worth measuring without them.
        """
        return kind in self._needed and 2 * elements_of(batch) > self._needed[kind]

    def _compared_plan(
        self,
        kind: str,
        rows: Rows,
        request: SplitRequest,
        fitting: Fitting,
        room: int,
        few: Callable[[], FewSamples | None],
    ) -> WholeBatchPlan:
        """Return the first `_plan` whose microbatches do not change the loss or its gradient."""
        while True:
            history = self._histories.setdefault(kind, ModuleHistory())
            # No microbatch makes an unsplit pass smaller. So it may use the allowance for Python's objects too, which
            # still keeps the tensors within the budget.
            plan = self._plan(kind, rows, request, fitting, room + (SMALL_BYTES if history.unsplit_first else 0))
            plan = plan._replace(peak=room) if plan.inside else plan
            if plan.inside is None or history.compared == history.checksum():
                return plan
            verdict = LossComparison(self._meter, plan.inside, plan.recomputed).run(rows.batch, few())
            history.refuse(verdict.refused)
            history.restrict(verdict.changing)
            if verdict.refused or verdict.changing:
                continue
            self._num_inconclusive[kind] += not verdict.is_conclusive
            if verdict.is_conclusive or self._num_inconclusive[kind] >= MAX_CHECKS:
                history.note_compared()
            return plan

    def _plan(self, kind: str, rows: Rows, request: SplitRequest, fitting: Fitting, room: int) -> WholeBatchPlan:
        """Return the first plan that fits, or else the last that was tried. An unsharded batch is known not to fit."""
        is_sharded = self._model.is_sharded
        whole = self._whole(kind, rows, request, fitting.switches, room)
        history = whole.history
        if is_sharded and not self._is_needed(kind, rows.batch):
            peak = peak_of(whole.bound((), is_inside=False))
            if peak <= room:
                return WholeBatchPlan(None, (), peak, whole.switches)

        if request.count != 1:
            bound = whole.bound((), is_inside=True)
            while _refuse_what_does_not_fit(history, bound, rows.size, room):
                bound = whole.bound((), is_inside=True)
            whole.find_reads_of_padding()
        is_inside = request.count != 1 and bool(history.used())
        if not is_inside and not is_sharded:  # the caller recomputes blocks by itself
            return WholeBatchPlan(None, (), room + 1, whole.switches)

        recomputed: Sequence[nn.Module] = ()
        modules = [self._model.module.get_submodule(name) for name in history.used()] if is_inside else []
        if not (is_inside and _leaves_room(bound, room)):
            recomputed = _fewest_recomputed(whole, _apart_from(fitting.blocks, modules), is_inside=is_inside)
            bound = whole.bound(recomputed, is_inside=is_inside)
        if not is_inside or peak_of(bound) > room:
            return WholeBatchPlan(None, recomputed, peak_of(bound), whole.switches)
        size = elements_of(rows.batch)
        self._needed[kind] = min(size, self._needed.get(kind, size))
        return WholeBatchPlan(whole.make_inside(room - bound.saved[0]), recomputed, room, whole.switches)

    def _whole(self, kind: str, rows: Rows, request: SplitRequest, switches: Switches | None, room: int) -> WholeBatch:
        history = self._histories[kind]
        keeps_caches = self._meter.keeps_caches
        make_inside = partial(
            InsideModules,
            *(self._model, self._device, self.executor, self._clock, self._timeout, history, request),
            keeps_caches=keeps_caches,
        )
        key = f"{kind}/{rows.size}/{switches}/{keeps_caches}"
        return WholeBatch(self._meter, self._footprints, key, history, rows, switches, make_inside, room)


def _refuse_what_does_not_fit(history: ModuleHistory, bound: BlockBytes, num_samples: int, room: int) -> bool:
    """Refuse the modules that keep a batch from fitting, so that their children are tried. Return whether any was."""
    used = history.used()
    if peak_of(bound) <= room:
        left = room - bound.saved[0]
        too_large = [name for name, sample in used.items() if _ROOM_FOR_CHECK * sample.activations > left]
        history.refuse(dict.fromkeys(too_large, TWO_DO_NOT_FIT))
        return bool(too_large)
    # A block's children have larger outputs than the block. Only something like the model's logits can be avoided.
    is_outermost = len(used) == 1 and not history.refused
    large = [name for name, sample in used.items() if num_samples * sample.outputs > _LARGE_OUTPUTS * room]
    if is_outermost and large:
        history.refuse(dict.fromkeys(large, _OUTPUTS_DO_NOT_FIT))
        return True
    return False


def _leaves_room(bound: BlockBytes, room: int) -> bool:
    """Whether the batch fits, and leaves enough of the room to microbatches."""
    return peak_of(bound) <= room and bound.saved[0] <= _MAX_HELD * room


def _fewest_recomputed(whole: WholeBatch, blocks: list[nn.Module], *, is_inside: bool) -> list[nn.Module]:
    """Return the shortest nonempty prefix of ``blocks`` whose recomputation leaves enough room, or else all blocks."""

    def leaves_room(count: int) -> bool:
        return _leaves_room(whole.bound(blocks[:count], is_inside=is_inside), whole.room)

    return blocks[: bisect_left(range(len(blocks)), True, lo=min(1, len(blocks)), key=leaves_room)]


def _apart_from(blocks: Sequence[nn.Module], modules: Sequence[nn.Module]) -> list[nn.Module]:
    """Return the blocks that neither lie inside one of ``modules`` nor contain one."""
    within = {id(descendant) for module in modules for descendant in module.modules()}
    return [block for block in blocks if within.isdisjoint(map(id, block.modules()))]
