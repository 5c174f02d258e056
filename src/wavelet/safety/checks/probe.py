"""Runs the loss on a few samples without side effects, and compares the gradients of two such runs.

The checks of splitting, of skipping and of microbatches inside modules differ only in what they run:

    with rehearsal(model, device, loss) as saved, eager():
        probe = Probe(model, device, saved.modules)
        reference = probe.gradient(probe.forward(run_plainly))
        candidate = probe.gradient(probe.forward(run_with_the_feature))
        passed = probe.gradient_error(reference, candidate) <= probe.tolerance

The rules:

1. Each forward and backward runs in a `Sandbox`, uncompiled, and with the gradients set aside.
2. A forward is refused if it has a side effect, changes a module, or reaches a graph that is older than itself.
   Comparing it would mean nothing, since the second run would not start where the first did. Only the check for
   skipping lets a forward keep values on its modules and update BatchNorm's running statistics, and takes those back
   before the next one.
3. A gradient is kept as a projection: a weight of shape (3072, 768) becomes 3,072 numbers.
4. Autocast is off, since 16 bits would hide small errors, unless the loss raises without it. The tolerance follows the
   precision in which the forwards have computed. Above it, `MeasuredRounding` decides.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar

import torch
from torch import Tensor, nn

from wavelet._utils._torch.autograd import clear_cached_weights, next_node_number, node_number
from wavelet._utils._torch.compiler import eager
from wavelet._utils.phases import Phase
from wavelet.batch.cost import Cost
from wavelet.decisions.faults import is_due_to_the_loss
from wavelet.decisions.refusal import Code, Refusal, Refused, Scope
from wavelet.devices.device import Device, RandomState, autocasting
from wavelet.model.graph import Graph
from wavelet.safety.checks.projection import Comparison, Projection, norm_of, projector
from wavelet.safety.checks.rounding import MeasuredRounding, OtherRounding
from wavelet.safety.checks.sandbox import Sandbox
from wavelet.safety.state.loss_state import LossState
from wavelet.safety.state.module_changes import ModuleChanges, first_other_change
from wavelet.safety.state.rehearsal import CheckClock, rehearsal
from wavelet.waves.executor import without_autocast

TOLERANCE = 5e-5
"""The relative difference that counts as rounding in float32, whose sums depend on their order."""
TOLERANCE_ON_GPU = 3e-3
"""A GPU may multiply in TF32, which has 10 bits of mantissa."""
TOLERANCE_IN_16_BITS = 4e-2
"""bfloat16 has 7 bits of mantissa."""
FLOOR = 10
"""Once the checked samples are learned, their gradient and loss shrink, but their rounding errors do not. So a
difference is measured against at least the size at the first check, divided by this."""

RANDOM_DATA = Refusal(
    Code.RANDOM_NUMBERS,
    "the forward draws random numbers other than dropout masks, which would differ in microbatches (draw them outside "
    "the loss, and add them to the batch)",
)
GRADIENT, LOSS, OUTPUTS = "gradient", "loss", "outputs"
"""The names of the results that checks compare."""
_Extra = TypeVar("_Extra")


class Precision(NamedTuple):
    """How a check may compute in 16 bits.

    Args:
        autocast: The autocast dtype of the real forwards. A check uses it only for a model that raises without it, such
            as a 16-bit encoder with a float32 head.
        may_widen: Whether there is memory to compute 16-bit products in float32.
    """

    autocast: torch.dtype | None
    may_widen: bool


@dataclass
class Probed(Generic[_Extra]):
    """The result of a probed forward that had no forbidden side effect (rule 2).

    Args:
        loss, extra: The two values that the forward has returned.
        sandbox: The sandbox in which the forward ran, and in which its backward will run.
    """

    loss: Tensor
    extra: _Extra
    graph: Graph
    sandbox: Sandbox

    def cost(self, elements: int, saved_bytes: int) -> Cost:
        """Return the forward's cost, given the elements of its batch and the bytes of its activations."""
        return self.sandbox.cost(elements, saved_bytes)


class Probe:
    """Runs the forwards and backwards of one check. `Checker._probing` makes one for each check.

    Args:
        is_sharded: Whether FSDP gathers weights in the forwards, and so changes the modules' attributes by itself.

    Attributes:
        state: The snapshots of the modules from before the check.
        tolerance: The relative tolerance for losses and gradients.
        output_tolerance: The relative tolerance for the other outputs, which may be in 16 bits although the loss is
            not.
    """

    def __init__(self, model: nn.Module, device: Device, state: ModuleChanges, *, is_sharded: bool = False) -> None:
        self._model = model
        self._engine_device = device
        self._device = device.device
        self._is_sharded = is_sharded
        self._start: tuple[LossState, RandomState] | None = None
        self._autocast: torch.dtype | None = None  # of all forwards, once the first has ended
        self._last_resort: torch.dtype | None = None
        self._may_widen = False
        self._rounding: OtherRounding | None = None  # while the effect of rounding is measured
        self.state = state
        self.tolerance = tolerance_on(self._device)
        self.output_tolerance = self.tolerance

    def expect_one_forward(self, loss_state: LossState) -> None:
        """Start each forward from the current state, for a feature that still calls the loss once per batch.

        Otherwise the forwards stand for microbatches, which follow each other, and may draw nothing but dropout masks.
        """
        self._start = loss_state, RandomState(self._engine_device)

    def allow(self, precision: Precision) -> None:
        """Say how the forwards may compute in 16 bits."""
        self._last_resort, self._may_widen = precision

    def forward(self, run: Callable[[], tuple[Tensor, _Extra]]) -> Probed[_Extra]:
        """Call ``run``, which returns a loss and anything else. Raises `Refused` if it breaks rule 2."""
        try:
            probed = self._forward(run, self._autocast)
        except Exception as error:
            if self._last_resort is None or isinstance(error, Refused) or not is_due_to_the_loss(error):
                raise
            self.state.restore()
            probed = self._forward(run, self._last_resort)
            self._autocast = self._last_resort
        self._last_resort = None
        return probed

    def _forward(self, run: Callable[[], tuple[Tensor, _Extra]], autocast: torch.dtype | None) -> Probed[_Extra]:
        may_keep_values = self._start is not None and not self._is_sharded
        if may_keep_values:
            self.state.restore()
        for state in self._start or ():
            state.restore()
        sandbox = Sandbox(
            self._model,
            lets_fsdp_work=self._is_sharded,
            may_write=self._may_write,
            may_widen=self._may_widen,
        )
        first_node = next_node_number()
        clear_cached_weights()
        with sandbox, self._rounding or nullcontext(), autocasting(self._device, autocast):
            loss, extra = run()
        sandbox.end_forward()

        if may_keep_values:
            changed = first_other_change(self.state.without_running_statistics(self.state.changes()))
        elif self._is_sharded:
            changed = self.state.changed_buffer(counts_statistics=self._start is None)
        else:
            changed = self.state.changed()
        if changed:  # perhaps only at the first call, which sets something up
            raise Refused(Code.CHANGES_STATE, f"the forward changes {changed!r}", scope=Scope.UNTIL_RETRY)
        if self._start is None and sandbox.random_branches.is_found:
            text = "the forward reads a random number, which each microbatch would draw anew"
            raise Refused(Code.RANDOM_NUMBERS, text)
        if self._start is None and sandbox.has_random_data():
            raise Refused(*RANDOM_DATA)
        graph = Graph(loss)
        if reaches_back(graph, first_node):
            raise Refused(Code.EARLIER_GRAPH, "the loss uses a tensor that was computed with gradients before the call")

        if sandbox.rounds(loss, graph.leaves.values()):
            self.tolerance = self.output_tolerance = TOLERANCE_IN_16_BITS
        if sandbox.has_rounded:
            self.output_tolerance = TOLERANCE_IN_16_BITS
        return Probed(loss, extra, graph, sandbox)

    def _may_write(self, tensor: Tensor) -> bool:
        """Whether rule 2 allows a forward to write to a tensor that it has not allocated."""
        if self._start is None:
            return False
        if id(tensor) in self.state.running_statistics():
            return True
        return not self._is_sharded and self.state.is_small_attribute(tensor)

    def trained_graph(self, probed: Probed[Any]) -> Graph:
        """Return the graph without the leaves that the forward has made, as checkpointing does for frozen inputs."""
        return probed.graph.with_leaves(lambda leaf: not probed.sandbox.has_made(leaf))

    def backward_of(self, probed: Probed[Any]) -> Callable[..., Projection]:
        """Return a function that takes the arguments of ``torch.autograd.backward``, and returns the gradient.

        Raises:
            Refused: This forward's backward cannot be probed.
        """
        project = projector(self._model, self.trained_graph(probed))

        def backward(*args: Any, **kwargs: Any) -> Projection:
            with probed.sandbox, self._rounding or nullcontext(), without_autocast(self._device):
                return project(*args, **kwargs)

        return backward

    def gradient(self, probed: Probed[Any]) -> Projection:
        """Return the gradient of a forward's loss."""
        return self.backward_of(probed)(probed.loss)

    def compare(self, reference: Projection, parts: Sequence[Projection], first_norm: float = 0.0) -> Comparison:
        """Compare a gradient with weighted sums of others; ``first_norm`` is its norm at the first check, if known."""
        return Comparison(self._model, reference, parts, first_norm / FLOOR)

    def gradient_error(self, reference: Projection, candidate: Projection, first_norm: float = 0.0) -> float:
        """Return the relative difference of two gradients, overall or for the worst parameter, whichever is larger."""
        if not (reference or candidate):
            return 0.0
        overall, worst_parameter, _ = self.compare(reference, [candidate], first_norm).errors([1.0])
        return max(overall, worst_parameter) if math.isfinite(norm_of(reference) + overall) else math.inf

    def rounding_of(self, repeat: Callable[[], Mapping[str, float]]) -> MeasuredRounding:
        """Measure rounding with a function that runs a reference again, and returns how far its results have moved."""

        def repeat_with(rounding: OtherRounding | None) -> Mapping[str, float]:
            self._rounding = rounding
            try:
                return repeat()
            finally:
                self._rounding = None

        return MeasuredRounding(repeat_with)


def reaches_back(graph: Graph, first_node: int) -> bool:
    """Whether a graph has a node that is older than the sequence number ``first_node``."""
    return any(node_number(node) < first_node for node in graph.nodes)


def require_gradient(norm: float, *, has_passed_before: bool) -> None:
    """Refuse a reference gradient of this norm if it proves nothing. Samples that have been learned may give zero."""
    if not math.isfinite(norm) or not (norm or has_passed_before):
        text = f"the gradient of the checked samples is {'zero' if norm == 0 else 'not finite'}"
        raise Refused(Code.ZERO_GRADIENT, text, scope=Scope.UNTIL_RETRY)


class Checker(CheckClock):
    """The base of the classes that check the engine's loss function.

    Args:
        others: The modules outside the model that the loss calls, by id. Each check adds the modules that it finds.
        precision: The precision that the engine's options set. The caller's own autocast is read at each check.
        has_one_forward: Whether the checked feature calls the loss once per batch; see `Probe.expect_one_forward`.
    """

    def __init__(
        self,
        model: nn.Module,
        loss: Callable[[nn.Module, Any], Any],
        device: Device,
        others: MutableMapping[int, nn.Module],
        precision: Precision,
        *,
        has_one_forward: bool = False,
    ) -> None:
        self._model = model
        self._loss = loss
        self._device = device
        self._others = others
        self._precision = precision
        self._has_one_forward = has_one_forward
        self._side_effect = ""  # the name of a variable or an object of the user's that the last check has changed

    @contextmanager
    def _probing(self, *, is_sharded: bool = False) -> Iterator[Probe]:
        """Yield the probe for one check, and undo the check's side effects afterwards."""
        kind = self._device.device.type
        callers_autocast = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else None
        self.count()
        with (
            self.timing(Phase.CHECKING),
            rehearsal(self._model, self._device, self._loss, self._others.values()) as saved,
            eager(),
            without_autocast(self._device.device),
        ):
            probe = Probe(self._model, self._device, saved.modules, is_sharded=is_sharded)
            probe.allow(self._precision._replace(autocast=self._precision.autocast or callers_autocast))
            if self._has_one_forward:
                probe.expect_one_forward(saved.loss_state)
            try:
                yield probe
            finally:
                self._side_effect = saved.loss_state.changed()
                self._others.update((id(module), module) for module in saved.modules.called)


def tolerance_on(device: torch.device, *, has_16_bits: bool = False) -> float:
    """Return the relative difference that counts as rounding without being measured."""
    if has_16_bits:
        return TOLERANCE_IN_16_BITS
    return TOLERANCE if device.type == "cpu" else TOLERANCE_ON_GPU
