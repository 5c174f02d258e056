"""Finding the outermost modules that treat samples independently, as the loss calls them, and running them in parts.

1. Each call of a module with children is tried. If it cannot be split, it runs as it is written, and the calls of its
   children are tried in turn.
2. A call that can be split runs its microbatches without keeping activations, and returns their assembled outputs. In
   the backward they run again, each with its rows of the outputs' gradient.
3. A module that fails in a real forward is refused, and the batch is planned again.
4. A module whose microbatches would change the loss in another way than by its outputs gets the whole batch in the
   first pass, which keeps no activations. Its children are tried meanwhile, so that their temporaries stay small.
5. All of this is local to a rank, and happens while FSDP has the weights gathered.

For example, a contrastive loss calls ``model.encoder`` on 256 texts, and compares all embeddings in a matrix of shape
(256, 256). The encoder runs as eight microbatches of 32 texts, and only the embeddings stay in memory.
"""

import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial, wraps
from statistics import fmean
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn

from wavelet._utils._torch.ambient import is_in_function
from wavelet._utils._torch.interception import saved_tensor_hooks, without_saved_tensor_hooks
from wavelet._utils._torch.replays import REPLAYS, noticing_replays
from wavelet._utils._torch.tensors import version_of
from wavelet._utils.attributes import replaced_attributes
from wavelet._utils.phases import Phase
from wavelet._utils.text.warnings import BudgetWarning, warn
from wavelet.batch.padding import find_sides
from wavelet.batch.rows import CannotSplit
from wavelet.budget.footprint import Footprint
from wavelet.devices import Device
from wavelet.engine.runner.caches import caches_in
from wavelet.engine.runner.inside import checking
from wavelet.engine.runner.inside.assembly import Assembly
from wavelet.engine.runner.inside.calls import ModuleCall, ModuleMicrobatch
from wavelet.engine.runner.inside.checking import CallFinding
from wavelet.engine.runner.inside.history import ModuleHistory
from wavelet.engine.runner.inside.passes import Forwards, Passes, Recomputed
from wavelet.engine.runner.inside.sizes import Sizes
from wavelet.engine.runner.model import Model
from wavelet.microbatches.rehearsal import RehearsalClock
from wavelet.microbatches.split import SplitRequest
from wavelet.waves import schedules
from wavelet.waves.executor import Executor
from wavelet.waves.schedules import Schedule

_IMITATED_ROWS = 2
"""The samples that a memory measurement runs, and whose outputs it repeats. With one, all rows would be equal."""


class PlanAgain(BaseException):
    """Stops a forward whose plan no longer holds. The user's exception handlers must not catch it."""


class _FirstPass(NamedTuple):
    """A call whose microbatches have run once, and the order in which they will run again."""

    passes: Passes
    assembly: Assembly
    schedule: Schedule


@dataclass
class InsideModules:
    """One run of a batch with microbatches inside the model. A copy made by ``dataclasses.replace`` starts anew.

    Args:
        executor: The executor of the second passes.
        clock, timeout: The engine's clock of checks and measurements, and its timeout in seconds.
        history: The record of which modules run as microbatches. The run adds to it.
        request: The settings for splitting each call.
        room: The bytes available for the activations of a module.
        keeps_caches: Whether the loss is known to read key-value caches, which microbatches drop.
        may_stop: Whether a failure may raise `PlanAgain`. Otherwise other ranks wait, and the module runs whole.
        stand_in: A callback that runs in place of the microbatches when only the memory outside them is measured. The
            outputs then repeat a few rows. It is None in a real run.
        at_padding: A value that those placeholders get at the padding, to show whether the loss reads it, or None.
        regrouped: The modules that get other microbatches than they would, to show whether that matters.
        is_nested: Whether this is inside an unsplit first pass, whose hooks drop what a check's backward needs.

    Attributes:
        ran: The module's name and the schedule of the second pass, for each call that ran as microbatches.
        has_learned: Whether a check has run or a module was refused, so that a measurement must be made again.
    """

    model: Model
    device: Device
    executor: Executor
    clock: RehearsalClock
    timeout: float
    history: ModuleHistory
    request: SplitRequest
    room: float
    keeps_caches: bool = False
    may_stop: bool = False
    stand_in: Callable[[], None] | None = None
    at_padding: int | None = None
    regrouped: Collection[str] = ()
    is_nested: bool = False

    def __post_init__(self) -> None:
        self.ran: list[tuple[str, Schedule]] = []
        self.has_learned = False
        self._kept_shares: list[float] = []  # the share of each call's tokens that trimming has left
        # The module name, tensor and version of each output that shares memory in the plain loop.
        self._aliased: list[tuple[str, Tensor, int]] = []
        self._loss_context: tuple[int, Any] | None = None  # the loss's thread and saved-tensor hooks, while it runs
        self._is_in_call = False

    @contextmanager
    def forward(self) -> Iterator[None]:
        """Intercept the modules that may be split during one call of the loss."""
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
                self._fail_late(name, "the loss writes to an output that shares its memory")

    def schedule(self) -> Schedule:
        """Return the order in which the modules' microbatches have run."""
        order = schedules.inside_modules(self.ran, torch.get_num_threads(), sharded=self.model.is_sharded)
        kept = fmean(self._kept_shares)
        return replace(order, trimmed=kept < 1, kept=kept)

    def describe(self) -> str:
        """Name the modules that have run as microbatches."""
        first, *others = dict.fromkeys(name for name, _ in self.ran)
        return f"{_described(first)} and {len(others)} more" if others else _described(first)

    def _end_forward(self) -> None:
        self._loss_context = None
        self._aliased.clear()

    def _offer(self, name: str, module: nn.Module, forward: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Replace a module's forward: run it as microbatches if that is possible, and otherwise unchanged."""
        # Code under other saved-tensor hooks, such as a checkpointed block, may be run again without this wrapper.
        is_in_loss = self._loss_context == (threading.get_ident(), saved_tensor_hooks()) and not is_in_function()
        if not is_in_loss or self._is_in_call or name in self.history.refused:
            return forward(*args, **kwargs)
        self._is_in_call = True
        try:
            with without_saved_tensor_hooks() if self.is_nested else nullcontext():
                assembly = self._in_microbatches(name, module, forward, args, kwargs)
            if assembly is not None:
                return assembly.result(args, kwargs)
        except CannotSplit as error:
            self._fail(name, str(error))
        finally:
            self._is_in_call = False
        return forward(*args, **kwargs)

    def _in_microbatches(self, name: str, module: nn.Module, forward: Any, args: Any, kwargs: Any) -> Assembly | None:
        """Run a call's first pass and return its outputs; None if it has too few samples."""
        checking.require_splittable(module)
        call = ModuleCall.of(module, forward, args, kwargs)
        if call.size < 2:
            return None
        key, call, finding = self._checked(name, call)
        forwards = Forwards(call, finding, self.device)
        first = self._first_pass(name, key, forwards) if self.stand_in is None else self._imitate(name, forwards)
        if self.keeps_caches and caches_in((call.arguments, first.assembly.leaves)):
            raise CannotSplit("the loss reads its key-value cache")
        self._attach(name, call, first)
        return first.assembly

    def _checked(self, name: str, call: ModuleCall) -> tuple[str, ModuleCall, CallFinding]:
        """Check a call if that is due. Return its key, the call prepared for splitting, and the check's finding."""
        history = self.history
        may_trim = self.request.trims and not history.is_padding_read and name not in history.unsplit_first
        sides = find_sides(call.fields, self.request.padding_ids) if may_trim else []
        key = f"{name}/{call.kind()}/{[(*side.fills, side.left) for side in sides]}"
        is_real = self.stand_in is None  # a measurement's activations, and its sharded weights, are made up
        if key not in history.findings or (is_real and key not in history.checked):
            self.has_learned = True
            with self.clock.timing(Phase.CHECKING):
                found = checking.check(call, sides, self.device, self.room)
            history.findings[key] = replace(found, cost=history.costs.setdefault(key, found.cost))
            history.samples.setdefault(name, found.sample)
            if is_real:
                history.checked.add(key)
        finding = history.findings[key]
        if is_real and history.has_unchecked_padding:  # no measurement has trimmed this call
            history.note_padding(is_read=True)
            return self._checked(name, call)
        return key, replace(call, with_rows=finding.with_rows).trimming(sides if finding.trims else ()), finding

    def _first_pass(self, name: str, key: str, forwards: Forwards) -> _FirstPass:
        """Choose the microbatches of a call, and run them."""
        footprint = self.history.footprints.setdefault(key, Footprint())
        microbatches, waves = Sizes(forwards, footprint, self.room, self.clock, self.timeout).choose(self.request)
        if name in self.regrouped:
            microbatches = _halved(forwards.call, microbatches)
        passes = Passes(forwards)
        if name in self.history.unsplit_first:
            assembly = passes.first_unsplit(microbatches, self._in_children)
        else:
            assembly = passes.first(microbatches)
        self._kept_shares.append(forwards.call.kept_share(microbatches))
        return _FirstPass(passes, assembly, schedules.recomputation(len(microbatches), torch.get_num_threads(), waves))

    @contextmanager
    def _in_children(self) -> Iterator[None]:
        """Surround an unsplit first pass, which is to the modules inside it what the loss is to the outermost."""
        inner = replace(self, is_nested=True)
        try:
            with inner.forward():
                yield
        finally:
            self.has_learned |= inner.has_learned

    def _imitate(self, name: str, forwards: Forwards) -> _FirstPass:
        """Run what stands for a first pass when the memory outside the microbatches is measured."""
        passes = Passes(forwards)
        if name in self.history.unsplit_first:
            assembly = passes.first_unsplit((), self._in_children)
        else:
            assembly = self._placeholders(forwards, passes)
        assert self.stand_in is not None
        self.stand_in()
        return _FirstPass(passes, assembly, schedules.serial(1, 1))

    def _placeholders(self, forwards: Forwards, passes: Passes) -> Assembly:
        """Make outputs of the right size from the shortest samples."""
        call = forwards.call
        shortest = call.piece(call.lengths.sum(1).argsort(stable=True)[:_IMITATED_ROWS].tolist())
        assembly = passes.first([shortest])
        for index in assembly.made.keys() & forwards.finding.placements.keys():
            output, placement = assembly.leaves[index], forwards.finding.placements[index]
            in_turn = torch.arange(call.size, device=output.device) % _IMITATED_ROWS
            torch.index_select(output[shortest.rows], 0, in_turn, out=output)
            if self.at_padding is not None and placement.axis:
                output.masked_fill_(placement.padding(call, output), self.at_padding)
        return assembly

    def _attach(self, name: str, call: ModuleCall, first: _FirstPass) -> None:
        """Put the outputs into the graph of the loss."""
        leaves = first.assembly.leaves
        indexes = [index for index, has_gradient in first.assembly.made.items() if has_gradient]
        if indexes:
            backward = partial(self._second_pass, name, len(self.ran), first.passes, indexes)
            inputs = (*call.tensors.values(), *first.passes.trained.values())
            outputs = Recomputed.apply(backward, [leaves[index] for index in indexes], *inputs)
            for index, output in zip(indexes, outputs, strict=True):
                leaves[index] = output
        for index in first.assembly.aliased:
            output = leaves[index].detach()
            self._aliased.append((name, output, version_of(output)))
        self.ran.append((name, first.schedule))

    def _second_pass(self, name: str, number: int, passes: Passes, indexes: list[int], gradients: Sequence[Any]) -> Any:
        """Run the backward of the call with this ``number``, given the gradients of the outputs at ``indexes``."""
        by_index = {index: gradient for index, gradient in zip(indexes, gradients, strict=True) if gradient is not None}
        if self._loss_context is not None or torch.is_grad_enabled():  # the second pass would add to .grad too early
            self._fail_late(name, "the loss takes gradients through it")
        try:
            passes.require_same_arguments()
            if self.stand_in is not None:
                zeros = passes.zeros()
                self.stand_in()
                return zeros
            _, schedule = self.ran[number]
            input_gradients, obstacle = passes.second(by_index, self.executor, schedule)
        except CannotSplit as error:
            self._fail_late(name, str(error))
        if obstacle:
            self.ran[number] = name, schedules.serial(schedule.microbatches, torch.get_num_threads())
        return input_gradients

    def _refuse_all(self) -> None:
        """Refuse all modules when the loss replays its dropout masks, since microbatches draw different ones."""
        names = [name for name, _ in self.model.module.named_modules() if name not in self.history.refused]
        if names and not self._is_in_call:
            self.history.refuse(dict.fromkeys(names, REPLAYS))
            (self._fail_late if self.ran else self._fail)(self.ran[0][0] if self.ran else names[0], REPLAYS)

    def _fail(self, name: str, reason: str) -> None:
        """Refuse a module before the loss has got its outputs."""
        self.history.refuse({name: reason})
        # A measurement can go on without splitting this module, unless it has already split an earlier call of it.
        if self.stand_in is not None and name not in dict(self.ran):
            return
        self.has_learned = True
        if self.may_stop:
            raise PlanAgain
        warn(f"this batch may exceed the budget: {_described(name)} runs whole, because {reason}.", BudgetWarning)

    def _fail_late(self, name: str, reason: str) -> NoReturn:
        """Refuse a module whose outputs the loss has used. A backward cannot be stopped without losing gradients."""
        self.history.refuse({name: reason})
        self.history.confirm()
        self.has_learned = True
        if self.stand_in is not None or (self.may_stop and self._loss_context is not None):
            raise PlanAgain
        raise RuntimeError(
            f"the budget has run {_described(name)} as microbatches, which cannot give this batch's gradient, because "
            f"{reason}. Raise the budget, or pass microbatches=1 to recompute blocks instead."
        )


def _halved(call: ModuleCall, microbatches: Sequence[ModuleMicrobatch]) -> list[ModuleMicrobatch]:
    """Cut each microbatch in two, and reverse their order. They then differ in number, in size and in the last one."""
    halves = [microbatch.rows[start::2] for microbatch in microbatches for start in (0, 1)]
    return [call.piece(rows) for rows in reversed(halves) if rows]


def _described(name: str) -> str:
    return repr(name) if name else "the model"


def _may_be_worth_splitting(module: nn.Module) -> bool:
    """Whether a module has children and a forward. A single layer keeps only its input and output anyway."""
    has_forward = type(module).forward is not nn.Module.forward
    return has_forward and next(module.children(), None) is not None
