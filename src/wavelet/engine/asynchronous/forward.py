"""Runs a batch's forward on a wave's tensors in the caller's thread, and restores the previous state if it raises.

If `Runners` takes the batch, its backward runs in the caller's thread too.
"""

import copy
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from wavelet._utils.attributes import replaced_attributes
from wavelet.batch.samples import Part
from wavelet.devices import Device, move, tensors_in
from wavelet.devices.device import RandomState, autocasting
from wavelet.devices.gradients import Gradients, give_gradients, has_gradients, take_gradients
from wavelet.engine.asynchronous.counts import Counts, kept
from wavelet.engine.asynchronous.describing import PartSchedule
from wavelet.engine.asynchronous.model_checks import refuse_untied_buffers, refuse_written_parameters
from wavelet.engine.asynchronous.part_weights import PartWeights
from wavelet.engine.asynchronous.runners import Runners
from wavelet.engine.asynchronous.staggering import NUM_WATCHED_FORWARDS, Staggering
from wavelet.engine.asynchronous.tensors import WaveTensors
from wavelet.engine.asynchronous.user_state import UserState
from wavelet.engine.asynchronous.wave import Wave
from wavelet.engine.common.options import Options
from wavelet.engine.runner.shares import GradientRequest
from wavelet.exchange import Exchange
from wavelet.model.buffers_and_attributes import AssignedAttributes, BufferSlots, Slot, save_buffers, write
from wavelet.model.loss import num_targets, split_result
from wavelet.model.snapshot import Snapshot
from wavelet.tape.entry.scopes import leave_alone, on_this_thread


@dataclass
class ForwardResult:
    """The result of one forward.

    Args:
        loss: The loss, which still needs its backward unless ``is_computed`` is set.
        weight: The loss's weight in the update's mean, or None if all parts count equally.
        samples: The part's number of samples if it is weighted by its targets, and otherwise None. Whole batches are
            still weighted against each other by their samples.
        outputs: The loss function's other outputs, detached.
        held: The batch and the previous buffers, kept alive because a GPU may read them until the backward is done.
        alone: Whether the backward must not overlap other work, because the forward triggered a compilation, or because
            the backward may write the gradients of the user's tensors.
        left: The gradients from a backward that the loss function ran itself, or an empty list.
        is_computed: Whether ``left`` instead holds the complete gradient, already multiplied by its final factor.
        obstacle: Why the caller's thread must run the backward, or an empty string.
    """

    loss: Tensor
    weight: float | None
    samples: int | None
    outputs: Mapping[str, Any]
    held: Any
    alone: bool
    left: Gradients
    is_computed: bool
    obstacle: str


class _Evaluated(NamedTuple):
    """The loss function's result for one part, with its number of cross-entropy targets and a root of its graph."""

    loss: Tensor
    weight: float | None
    outputs: Mapping[str, Any]
    targets: float | None
    root: Tensor | None
    is_computed: bool


class Forward:
    """Runs forwards in batch order and carries the buffers from each to the next.

    Each forward copies a snapshot of the previous forward's buffers into its wave's own, so it overwrites nothing that
    another backward still needs. Writes to buffers during a recomputation in the backward are therefore lost. All parts
    of a batch start from the same per-batch counters, so that these count each batch once (see `Counts`).

    Args:
        buffers: The snapshot of the buffers to start from. Each forward updates it.
        user_state: Tracks the user's model and optimizer, and receives the buffers that a forward replaces.
        exchange: The exchange between the ranks, which may modify the buffers before a forward.
        runners: The runners that compute a part's whole gradient if the fast path or microbatches gain anything.
        weighs: Whether the update rule weights its parts, so that the loss function may return a ``"weight"``.

    Attributes:
        schedules: The schedules of the last batch's parts.
        is_running: Whether a forward is under way.
    """

    def __init__(
        self,
        options: Options,
        device: Device,
        buffers: list[Tensor | None],
        user_state: UserState,
        exchange: Exchange,
        runners: Runners,
        *,
        weighs: bool,
    ) -> None:
        self.buffers = buffers
        self.runners = runners
        self.schedules: list[PartSchedule] = []
        self._weighs = weighs
        self._loss = options.loss
        self._tool = options.tool
        self._autocast = options.autocast
        self._device = device
        self._user_state = user_state
        self._exchange = exchange
        self._num_waves = device.num_waves
        self._staggering = Staggering(user_state.model, device.num_waves)
        self._modules = list(user_state.model.modules())
        self._attributes = AssignedAttributes(partial(list, self._modules))
        self.is_running = False
        self._start_attributes: dict[Slot, Any] = {}
        self._counts: Counts | None = None
        self._has_counters = False  # whether forwards have changed more than running means
        self._start_buffers: dict[int, Tensor] | None = None  # the counters at the start of the batch's first part

    def begin_batch(self, number: int, num_parts: int, *, alone: bool) -> None:
        """Prepare for the forwards of one batch's parts. ``alone`` means that it is the first batch of its update."""
        self._start_attributes = self._attributes.values()
        self._start_modes = [module.training for module in self._modules] if num_parts > 1 else []
        self._number = number
        self._weights = PartWeights(num_parts, is_alone=alone)
        self._is_divided = self._weights.is_divided
        self._start_buffers = None
        self._learnt_now = False
        self.schedules = []

    def fail_batch(self) -> None:
        """Forget what was inferred from this batch, since a part has failed; the next batch is examined instead."""
        if self._learnt_now:
            self._counts = None

    @property
    def must_count(self) -> bool:
        """Whether `learn` must be called before the next part, which may have to see the same counters as the first."""
        return self._is_divided and self._counts is None and self._has_counters

    @property
    def begun(self) -> dict[Any, Any]:
        """The counters as the first part of this batch saw them: buffers by index, attributes by slot."""
        return {
            **{index: value.item() for index, value in (self._start_buffers or {}).items()},
            **self._start_attributes,
        }

    def learn(self, counts: Counts | None) -> None:
        """Record how counters pass between the parts of a batch, from now on and in resumed runs.

        If ``counts`` is None because the check could not run, buffers that the first part incremented by one are taken
        to count batches.
        """
        found = self._start_buffers or {}
        if counts is None:
            now = {index: self.buffers[index] for index in found}
            raised = (
                index for index, value in now.items() if value is not None and bool((value == found[index] + 1).all())
            )
            counts = Counts(frozenset(raised))
        self._counts, self._learnt_now = counts, True
        self._start_buffers = {index: value for index, value in found.items() if index in counts.batch_counters}
        self._pass_on_attributes()

    def run(
        self, wave: Wave, part: Part, watched: AbstractContextManager[Any], factor_of: Callable[[float | None], float]
    ) -> ForwardResult:
        """Run the forward of ``part`` on ``wave``, inside ``watched``. A wave's first two forwards get more checks.

        ``part`` is a batch, or the samples of it that this wave computes. ``watched`` lets a budget measure or pause
        the forward. ``factor_of`` maps the part's weight to the factor of its gradient. If the forward raises, the
        random state, buffers, attributes and gradients are restored.
        """
        device, tensors = self._device, wave.tensors
        random_state, attributes = RandomState(device), self._attributes.values()
        num_compiled = _num_compiled()
        try:
            with ExitStack() as stack:
                stack.enter_context(device.forward(wave.index, after_turns=False))
                installation = stack.enter_context(ExitStack())
                installation.enter_context(tensors.installed())
                installation.enter_context(watched)
                stack.enter_context(replaced_attributes(self, is_running=True))
                left = stack.enter_context(_own_backward(self._user_state, wave))
                # Keep the tensors that are replaced alive, since the device may still read them.
                before = [*self.buffers, *tensors.buffers.values(), *(self._start_buffers or {}).values()]
                loaded = self._load_state(wave)
                device.lend(part.copies, wave.index)
                moved = move(part.batch, device.device, copy=self._num_waves > 1, but=part.copies)
                self._tool.begin_part(moved)
                with self._watching_changes(tensors) if wave.num_batches < NUM_WATCHED_FORWARDS else nullcontext():
                    loss, weight, outputs, targets, root, is_computed = self._evaluate(
                        wave, moved, self._request(part, factor_of)
                    )
                if weight is not None and not self._weighs:
                    raise ValueError(
                        "the loss returned a weight, but this rule weights all batches equally: leave it out."
                    )
                samples = None
                if self._weighs:
                    weight, samples = self._weights.weigh(weight, targets, part.samples)
                if not is_computed:
                    loss, weight = tensors.tied(loss, weight)
                    root = loss
                alone = root is not None and self._staggering.inspect(root, tensors.parameters, (part.batch, moved))
                outputs = self._tool.end_part(loss, outputs, self.runners.schedule.microbatches)
                written = tensors.buffers.values()
                installation.close()
                self._user_state.take_buffers(written, loaded)
                save_buffers(written, self.buffers)
                self._pass_on_attributes()
                if self._is_divided and not self._has_counters:
                    self._counts = self._counts or Counts()
                self._exchange.after_forward(wave.index, moved)
        except BaseException as error:
            random_state.restore()
            write(attributes, tensors.modules)
            if self._is_divided and isinstance(error, (RuntimeError, ValueError, IndexError)):
                error.add_note(
                    f"The batch was split, and this was a microbatch with {part.samples} samples. Check for sizes "
                    "that only hold for the whole batch, such as a padded length."
                )
            raise
        if outputs:
            device.share(tensors_in(outputs))
        alone = (alone and not is_computed) or _num_compiled() != num_compiled
        obstacle = "" if is_computed else self._staggering.obstacle
        self.schedules.append(PartSchedule(self.runners.schedule, is_computed, obstacle))
        return ForwardResult(loss, weight, samples, outputs, (moved, before), alone, left, is_computed, obstacle)

    def close(self) -> None:
        """End the runners' threads, and restore torch."""
        self.runners.close()
        self._staggering.close()

    def state_dict(self) -> dict[str, Any]:
        """Return the state that the next forward starts from."""
        return {
            "buffers": self.buffers,
            "attributes": self._attributes.saved(),
            "counts": None if self._counts is None else tuple(map(sorted, self._counts)),
            **self.runners.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` returned."""
        self.buffers[:] = state["buffers"]
        self._attributes.load(state.get("attributes", ()))
        if (counts := state.get("counts")) is not None:  # an earlier version did not save them
            batch_counters, sample_counters = counts
            self._counts = Counts(frozenset(batch_counters), frozenset(map(tuple, sample_counters)))
        self.runners.load_state_dict(state)

    def _request(self, part: Part, factor_of: Callable[[float | None], float]) -> GradientRequest:
        """Ask for the gradient that the wave's own backward would compute."""

        def factor(given: float | None, targets: float | None) -> float:
            weight, _ = copy.copy(self._weights).weigh(
                given, targets, part.samples
            )  # copied, since `run` weighs it again
            return factor_of(weight)

        counts = self._is_divided
        return GradientRequest(factor, factor_of(None), scales_own=True, counts_targets=counts, counts_scaled=counts)

    def _evaluate(self, wave: Wave, batch: Any, request: GradientRequest) -> _Evaluated:
        self._staggering.begin()
        if computed := self.runners.offer(wave, batch, self._number, request):
            shares = computed.shares
            weight, targets = shares.reported()
            return _Evaluated(shares.loss(), weight, shares.outputs, targets, computed.last_loss, is_computed=True)
        with (
            self._staggering.plain_forward(),
            on_this_thread(leave_alone),
            autocasting(self._device.device, self._autocast),
        ):
            loss, weight, outputs = split_result(self._loss(wave.tensors.model, batch))
        targets = num_targets(loss) if self._is_divided and weight is None else None
        return _Evaluated(loss, weight, outputs, targets, loss, is_computed=False)

    def _load_state(self, wave: Wave) -> list[Tensor | None]:
        """Give the model the buffers, counters and modes that this part starts from, and return the buffers."""
        self._exchange.before_forward(wave.index)
        buffers = wave.tensors.buffers
        buffers.load(self.buffers)
        if self._is_divided:
            self._load_start_buffers(buffers)
        write(self._start_attributes, self._modules)
        for module, mode in zip(self._modules, self._start_modes, strict=False):
            vars(module)["training"] = mode  # which the loss of an earlier part may have changed
        return buffers.values()

    def _load_start_buffers(self, buffers: BufferSlots) -> None:
        """Give all parts of a batch the same values of the per-batch counters, which may not be identified yet."""
        if self._start_buffers is not None:
            values = buffers.values()
            for index, found in self._start_buffers.items():
                if (buffer := values[index]) is not None:
                    buffer.copy_(found)
        elif self._counts is None:
            self._start_buffers = buffers.numbers()
        else:
            batch_counters, values = self._counts.batch_counters, buffers.values()
            self._start_buffers = {
                i: value.detach().clone() for i in batch_counters if (value := values[i]) is not None
            }

    def _pass_on_attributes(self) -> None:
        """Pass the attributes that depend on the samples from this part to the next."""
        if self._counts is not None and self._counts.sample_counters:
            left = self._attributes.values()
            self._start_attributes |= {slot: left[slot] for slot in self._counts.sample_counters if slot in left}

    @contextmanager
    def _watching_changes(self, tensors: WaveTensors) -> Iterator[None]:
        """Find what a forward changes besides buffers, and reject writes that the other waves would not see."""
        snapshot, before = Snapshot(tensors.model.named_modules(), tensors=False), kept(tensors)
        try:
            if self._num_waves == 1:
                yield
            else:
                model = tensors.model
                with refuse_written_parameters(model), refuse_untied_buffers(model):
                    yield
        except BaseException:
            write(snapshot.changed_counters(), tensors.modules)
            raise
        changed = snapshot.changed_counters()
        self._start_attributes = {**changed, **self._start_attributes}
        self._attributes.add(changed)
        self._has_counters |= kept(tensors) != before


@contextmanager
def _own_backward(user_state: UserState, wave: Wave) -> Iterator[Gradients]:
    """Yield a list that receives the gradients of any backward that the loss function runs itself.

    Inside, ``optimizer.zero_grad()`` clears the gradients of the wave too, as in the plain loop. If the loss raises,
    the gradients are restored.
    """
    parameters = wave.tensors.parameters
    before = take_gradients(parameters) if wave.has_gradients else []
    total = list(before)
    left: Gradients = []

    def clear(optimizer: Optimizer, zero_grad: Callable[[bool], None], set_to_none: bool = True) -> None:
        zero_grad(set_to_none)
        held = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        for index in (index for index, parameter in enumerate(user_state.parameters) if id(parameter) in held):
            parameters[index].grad = None
            if total:
                total[index] = None

    try:
        with ExitStack() as all_clear:
            for optimizer in user_state.optimizers:
                clearing = partial(clear, optimizer, optimizer.zero_grad)
                all_clear.enter_context(replaced_attributes(optimizer, zero_grad=clearing))
            yield left
    except BaseException:
        take_gradients(parameters)
        give_gradients(parameters, before)
        raise
    if has_gradients(parameters):
        left += take_gradients(parameters)
    give_gradients(parameters, total)


def _num_compiled() -> int:
    dynamo = sys.modules.get("torch._dynamo.utils")
    return 0 if dynamo is None else int(dynamo.counters["stats"]["unique_graphs"])
