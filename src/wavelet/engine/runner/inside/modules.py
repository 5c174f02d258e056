"""Finding the outermost modules that treat samples independently, as the loss calls them, and running them in parts.

1. Each call of a module with children is tried. If it cannot be split, it runs as it is written, and the calls of its
   children are tried in turn.
2. A call that can be split runs its microbatches without keeping activations, and returns their assembled outputs. In
   the backward they run again, each with its rows of the outputs' gradient.
3. A module that fails in a real attempt is refused, and the batch is planned again.
4. All of this is local to a rank, and happens while FSDP has the weights gathered.

For example, a contrastive loss calls ``model.encoder`` on 256 texts, and compares all embeddings in a matrix of shape
(256, 256). The encoder runs as eight microbatches of 32 texts, and only the embeddings stay in memory.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial, wraps
from statistics import fmean
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet._utils._torch.interception import current_mode, is_out_of_reach, not_intercepting, saved_tensor_hooks
from wavelet._utils._torch.replays import REPLAYS, noticing_replays
from wavelet._utils._torch.tensors import version_of
from wavelet._utils.attributes import replaced_attributes
from wavelet._utils.blame import delegate
from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.batch.layouts import Layout
from wavelet.batch.padding import Side, find_sides
from wavelet.decisions.faults import fault_report, is_own_fault, raises_faults
from wavelet.decisions.refusal import Code, Feature, Refusal, Refused, refusal_for
from wavelet.devices import Device
from wavelet.engine.runner.caches import caches_in
from wavelet.engine.runner.features.interface import AttemptFeature, Rerun
from wavelet.engine.runner.features.rewritten import fast_path_among
from wavelet.engine.runner.inside import independence
from wavelet.engine.runner.inside.assembly import Assembly
from wavelet.engine.runner.inside.calls import ModuleCall
from wavelet.engine.runner.inside.history import CallVerdict, ModuleHistory
from wavelet.engine.runner.inside.independence import Finding
from wavelet.engine.runner.inside.passes import Forwards, Passes, Recomputed
from wavelet.engine.runner.inside.sizes import Sizes
from wavelet.engine.runner.model import Model
from wavelet.optimizations.microbatches.retry import may_be_due_to_splitting
from wavelet.optimizations.microbatches.split import SplitRequest
from wavelet.optimizations.skipping.fast_path import FastPath
from wavelet.safety.state.module_changes import ModuleChanges
from wavelet.waves import schedules
from wavelet.waves.executor import Executor
from wavelet.waves.memory.footprint import Footprint
from wavelet.waves.schedules import Schedule

_IMITATED_ROWS = 2
"""The samples that a memory measurement runs, and whose outputs it repeats. With one, all rows would be equal."""


class _FirstPass(NamedTuple):
    """A call whose microbatches have run once, and the order in which they will run again."""

    passes: Passes
    assembly: Assembly
    schedule: Schedule


@dataclass
class InsideModules(AttemptFeature):
    """One attempt at a batch with microbatches inside the model. A copy made by ``dataclasses.replace`` starts anew.

    Args:
        model, device, executor, timeout: The engine's model and device, the executor of the second passes, and the
            timeout in seconds.
        history: The record of which modules run as microbatches. The attempt adds to it.
        request: The settings for splitting each call.
        room: The bytes available for the activations of a module.
        is_lenient: Whether the attempt must run to its end after a failure, since other ranks wait for it.
        keeps_caches: Whether the loss is known to read key-value caches, which microbatches drop.
        stand_in: A callback that runs in place of the microbatches when only the memory outside them is measured. The
            outputs then repeat a few rows. It is None in a real attempt.

    Attributes:
        failure: The reason why the batch must be planned again, or None.
        fault_report: The report of a fault in Wavelet's own code, after which a lenient attempt had to go on.
        ran: The module's name and the schedule of the second pass, for each call that ran as microbatches.
        is_trimmed: Whether any call has trimmed padding.
        kept_shares: The share of each call's tokens that trimming has left.
        num_checks, seconds: The number of checks that have run, and the time that checks and measurements took.
    """

    name = Feature.INSIDE
    is_verified = False
    splits = True
    omits_padding = True

    model: Model
    device: Device
    executor: Executor
    timeout: float
    history: ModuleHistory
    request: SplitRequest
    room: float
    is_lenient: bool = False
    keeps_caches: bool = False
    stand_in: Callable[[], None] | None = None

    def __post_init__(self) -> None:
        self.failure: Refusal | None = None
        self.fault_report = ""
        self.ran: list[tuple[str, Schedule]] = []
        self.is_trimmed = False
        self.kept_shares: list[float] = []
        self.num_checks = 0
        self.seconds = 0.0
        self._fast: FastPath | None = None
        # The module name, tensor and version of each output that shares memory in the plain loop.
        self._aliased: list[tuple[str, Tensor, int]] = []
        self._loss_context: tuple[int, Any] | None = None  # the loss's thread and saved-tensor hooks, while it runs
        self._is_in_call = False

    @contextmanager
    def forward(self, batch: Any, features: Sequence[AttemptFeature]) -> Iterator[None]:
        """Intercept the modules that may be split during one call of the loss, given all the attempt's ``features``."""
        fast = fast_path_among(features)
        self._fast = fast if fast is not None and fast.skips else None
        with ExitStack() as stack:
            for name, module in self.model.module.named_modules():
                if name not in self.history.refused and _may_be_worth_splitting(module):
                    offer = wraps(module.forward)(partial(self._offer, name, module, module.forward))
                    stack.enter_context(replaced_attributes(module, forward=offer))
            stack.callback(self._end_forward)
            self._loss_context = threading.get_ident(), saved_tensor_hooks()
            stack.enter_context(noticing_replays(self._refuse_all))
            yield
            for name in {name for name, output, version in self._aliased if version_of(output) != version}:
                self._fail(name, Refusal(Code.WRITES_IN_PLACE, "the loss writes to an output that shares its memory"))
        if not self.is_lenient:
            self.verify()

    def verify(self) -> None:
        """Raise `Refused` if a module has failed, even if the loss function has caught the first exception."""
        if self.failure:
            raise Refused(*self.failure)

    def added_operators(self) -> Set[str]:
        return {f"{Recomputed.__name__}Backward"}

    def noted_failure(self) -> Refusal | None:
        return self.failure

    def for_rerun(self, rerun: Rerun) -> InsideModules:
        return replace(self, history=deepcopy(self.history) if rerun.is_made_up else self.history)

    def unchecked_parts(self) -> list[Feature]:
        return []

    def may_have_caused(self, error: Exception) -> bool:
        """Accept only refusals and Wavelet's faults, since the user's errors in a microbatch have become refusals."""
        return isinstance(error, Refused) or is_own_fault(error)

    def conclude(self, schedule: Schedule, elements: int) -> Schedule:
        """Add the modules' microbatches to ``schedule``. The batch's number of tensor ``elements`` is not needed."""
        schedule = replace(schedule, trimmed=schedule.trimmed or self.is_trimmed, kept=fmean(self.kept_shares or [1.0]))
        if not self.ran:
            return schedule
        order = schedules.inside_modules(self.ran, torch.get_num_threads(), sharded=self.model.is_sharded)
        return replace(
            schedule,
            name=order.name,
            microbatches=order.microbatches,
            waves=order.waves,
            actions=order.actions,
            reason=f"{schedule.reason}; the budget needs microbatches inside {self.describe()}",
        )

    def describe(self) -> str:
        """Name the modules that have run as microbatches."""
        first, *others = dict.fromkeys(name for name, _ in self.ran)
        described = repr(first) if first else "the model"
        return f"{described} and {len(others)} more" if others else described

    def _end_forward(self) -> None:
        self._loss_context = None
        self._aliased.clear()

    def _offer(self, name: str, module: nn.Module, forward: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Replace a module's forward: run it as microbatches if that is possible, and otherwise unchanged."""
        # Code under other saved-tensor hooks, such as a checkpointed block, may be run again without this wrapper.
        is_in_loss = self._loss_context == (threading.get_ident(), saved_tensor_hooks()) and not is_out_of_reach()
        if not is_in_loss or self._is_in_call or name in self.history.refused or self.failure:
            return delegate(forward, *args, **kwargs)
        self._is_in_call = True
        try:
            assembly = self._in_microbatches(name, module, forward, args, kwargs)
            if assembly is not None:
                return assembly.result(args, kwargs)
        except Exception as error:
            if not self._is_due_to_module(error):
                raise
            self._fail(name, refusal_for(error, "a microbatch"))
        finally:
            self._is_in_call = False
        return delegate(forward, *args, **kwargs)

    def _is_due_to_module(self, error: Exception) -> bool:
        """Whether running the module on the whole batch may avoid an error."""
        if isinstance(error, Refused):
            return error.refusal.feature in (Feature.SPLIT, Feature.TRIM)
        if self.is_lenient and is_own_fault(error) and not raises_faults():
            self.fault_report = fault_report(error)
            return True
        return may_be_due_to_splitting(error)

    def _in_microbatches(self, name: str, module: nn.Module, forward: Any, args: Any, kwargs: Any) -> Assembly | None:
        """Run a call's first pass and return its outputs; None if it has too few samples."""
        if refusal := independence.obstacle(module):
            raise Refused(*refusal)
        mode = current_mode()
        arguments, layout_of = ((args, kwargs), lambda _: None) if mode is None else mode.hand_over((args, kwargs))
        with not_intercepting():
            call = ModuleCall.of(module, forward, *arguments)
            if call.size < 2:
                return None
            key, call, finding = self._checked(name, call)
            layouts = _layouts_of(call, layout_of)
            real = {argument: layout.real.view(layout.grid) for argument, layout in layouts.items()}
            forwards = Forwards(call, finding, self.device, self._fast, real)
            first = self._first_pass(name, key, forwards) if self.stand_in is None else self._imitate(forwards)
            assembly = first.assembly
            if self.keeps_caches and caches_in((call.arguments, assembly.leaves)):
                raise Refused(Code.READS_CACHE, "the loss reads its key-value cache")
            self._attach(name, call, first)

        if layouts:  # the operators after the module go on skipping the same tokens
            layout = next(iter(layouts.values()))
            for index in assembly.made:
                if assembly.leaves[index].shape[:-1] == layout.grid:
                    mode.adopt(assembly.leaves[index], layout)
        return assembly

    def _checked(self, name: str, call: ModuleCall, *, again: bool = False) -> tuple[str, ModuleCall, Finding]:
        """Check a call if that is due. Return its key, the call prepared for splitting, and the check's finding."""
        may_trim = self.request.trim and name not in self.history.untrimmed
        sides = find_sides(call.fields, self.request.padding_ids) if may_trim else []
        key = f"{name}/{call.kind()}/{[(*side.fills, side.left) for side in sides]}/{self._fast is not None}"
        verdict = self.history.verdicts.setdefault(key, CallVerdict())
        is_real = self.stand_in is None  # a measurement's activations, and its sharded weights, are made up
        width = sum(tensor[0].numel() for tensor in call.fields.values())
        if again or verdict.finding is None or (is_real and verdict.is_due(width)):
            self._check(name, call, sides, verdict)
            if is_real:
                verdict.note_pass(width)
        if is_real and not again:
            verdict.checks.count_batch()
        finding = verdict.finding
        assert finding is not None
        return key, replace(call, with_rows=finding.with_rows).trimming(sides if finding.trims else ()), finding

    def _check(self, name: str, call: ModuleCall, sides: Sequence[Side], verdict: CallVerdict) -> None:
        started = time.perf_counter()
        self.num_checks += 1
        try:
            finding = independence.check(call, sides, self.device, self.room, self._fast)
        except Refused as error:
            if verdict.checks.passed_at is not None and error.refusal.code is Code.COUPLES_SAMPLES:
                _warn_of_withdrawal(name, error.refusal)
            raise
        finally:
            self.seconds += time.perf_counter() - started
        verdict.note_finding(finding)
        self.history.samples.setdefault(name, finding.sample)

    def _first_pass(self, name: str, key: str, forwards: Forwards) -> _FirstPass:
        """Choose the microbatches of a call, run them, and verify that they did what the checked samples did."""
        call = forwards.call
        footprint = self.history.footprints.setdefault(key, Footprint())
        started = time.perf_counter()
        num_measured = len(footprint.measured)
        microbatches, waves = Sizes(forwards, footprint, self.room, self.timeout).choose(self.request)
        if len(footprint.measured) > num_measured:
            self.seconds += time.perf_counter() - started

        state = ModuleChanges(call.module)
        passes = Passes(forwards)
        assembly = passes.first(microbatches)
        if changed := state.changed():
            state.restore()
            raise Refused(Code.CHANGES_STATE, f"its forward changes {changed!r}")

        verdict = self.history.verdicts[key]
        operators = passes.operators - (self._fast.added_operators if self._fast else set())
        has_new_operators = verdict.note_operators(passes.operators)
        if has_new_operators or not operators <= verdict.checked_operators:
            self._checked(name, ModuleCall.of(call.module, call.forward, *call.arguments), again=True)
        if unseen := operators - verdict.checked_operators:
            text = f"some of its samples make it use {min(unseen)}, which the checked ones do not"
            raise Refused(Code.LOSS_CHANGED, text)
        self.is_trimmed |= bool(call.sides)
        self.kept_shares.append(call.kept_share(microbatches))
        return _FirstPass(passes, assembly, schedules.recomputation(len(microbatches), torch.get_num_threads(), waves))

    def _imitate(self, forwards: Forwards) -> _FirstPass:
        """Make placeholder outputs from the shortest samples, to measure the memory outside the module."""
        call = forwards.call
        passes = Passes(forwards)
        shortest = call.piece(call.lengths.sum(1).argsort(stable=True)[:_IMITATED_ROWS].tolist())
        assembly = passes.first([shortest])
        for index in assembly.made.keys() & forwards.finding.placements.keys():
            output = assembly.leaves[index]
            in_turn = torch.arange(call.size, device=output.device) % _IMITATED_ROWS
            torch.index_select(output[shortest.rows], 0, in_turn, out=output)
        assert self.stand_in is not None
        self.stand_in()
        return _FirstPass(passes, assembly, schedules.serial(1, 1))

    def _attach(self, name: str, call: ModuleCall, first: _FirstPass) -> None:
        """Put the outputs into the graph of the loss."""
        leaves = first.assembly.leaves
        indexes = [index for index, has_gradient in first.assembly.made.items() if has_gradient]
        if indexes:
            backward = partial(self._second_pass, name, len(self.ran), first.passes, indexes)
            inputs = (*call.tensors.values(), *first.passes.trained.values())
            outputs = Recomputed.apply(backward, [leaves[index] for index in indexes], *inputs)  # type: ignore[no-untyped-call]
            for index, output in zip(indexes, outputs, strict=True):
                leaves[index] = output
        for index in first.assembly.aliased:
            output = leaves[index].detach()
            self._aliased.append((name, output, version_of(output)))
        self.ran.append((name, first.schedule))

    def _second_pass(self, name: str, number: int, passes: Passes, indexes: list[int], gradients: Sequence[Any]) -> Any:
        """Run the backward of the call with this ``number``, given the gradients of the outputs at ``indexes``."""
        by_index = {index: gradient for index, gradient in zip(indexes, gradients, strict=True) if gradient is not None}
        try:
            # The second pass would add to .grad too early.
            if self._loss_context is not None or torch.is_grad_enabled():
                raise Refused(Code.OWN_BACKWARD, "the loss takes gradients through it")
            if self.stand_in is None and not self.failure:
                _, schedule = self.ran[number]
                input_gradients, obstacle = passes.second(by_index, self.executor, schedule)
                if obstacle is not None:
                    self.ran[number] = name, schedules.serial(schedule.microbatches, torch.get_num_threads())
                return input_gradients
        except Refused as error:
            if error.refusal.feature is Feature.PLAN:
                raise
            self._fail(name, error.refusal)
        zeros = passes.zeros()  # for a measurement, or for an attempt that has failed and must go on
        if self.stand_in is not None:
            self.stand_in()
        return zeros

    def _refuse_all(self) -> None:
        """Refuse all modules when the loss replays its dropout masks, since microbatches draw different ones."""
        names = [name for name, _ in self.model.module.named_modules() if name not in self.history.refused]
        if names:
            refusal = Refusal(Code.RANDOM_NUMBERS, REPLAYS)
            self.history.refuse(dict.fromkeys(names, refusal))
            self._fail(self.ran[0][0] if self.ran else names[0], refusal)

    def _fail(self, name: str, refusal: Refusal) -> None:
        """Give up a module's microbatches, or only their trimming, and fail the attempt."""
        if refusal.feature is Feature.TRIM:
            self.history.untrimmed.append(name)
        else:
            self.history.refuse({name: refusal})
        # A measurement can go on without splitting this module, unless it has already split an earlier call of it.
        if self.stand_in is not None and name not in dict(self.ran):
            return
        text = f"in {name or 'the model'!r}, {refusal.text}"
        self.failure = self.failure or Refusal(refusal.code, text, Feature.PLAN)
        if not self.is_lenient:
            raise Refused(*self.failure) from None


def _may_be_worth_splitting(module: nn.Module) -> bool:
    """Whether a module has children and a forward. A single layer keeps only its input and output anyway."""
    has_forward = type(module).forward is not nn.Module.forward
    return has_forward and next(module.children(), None) is not None


def _layouts_of(call: ModuleCall, layout_of: Callable[[Any], Layout | None]) -> dict[str, Layout]:
    """Return the layouts of the arguments that are activations of tokens. Trimmed calls find their own."""
    layouts = {}
    for name in () if call.sides else call.with_rows:
        tensor = call.tensors[name]
        layout = layout_of(tensor)
        if layout is not None and tensor.shape[:-1] == layout.grid:
            layouts[name] = layout
    return layouts


def _warn_of_withdrawal(name: str, refusal: Refusal) -> None:
    warn(
        f"microbatches inside {name or 'the model'!r} passed an earlier check but fail now, because {refusal.text}. "
        "Gradients since that check may differ from the plain loop's. To keep batches whole from the start, pass "
        "microbatches=1.",
        ScheduleWarning,
    )
