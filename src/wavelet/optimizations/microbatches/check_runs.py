"""Calls the loss function for the gradient check, and records each call's gradient, terms and operators."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, NamedTuple

from torch import Tensor, nn

from wavelet._utils._torch.draws import GlobalGenerator, used_by_both
from wavelet._utils.blame import delegate
from wavelet.batch.cost import Cost, elements_of
from wavelet.batch.padding import Side
from wavelet.decisions.refusal import Code, Refused
from wavelet.devices import move
from wavelet.devices.device import Device, RandomState
from wavelet.model.graph import Graph
from wavelet.model.loss import num_targets, split_result
from wavelet.model.outputs import without_caches
from wavelet.optimizations.microbatches.leaks import Leaks
from wavelet.optimizations.microbatches.microbatch import Microbatch, Result
from wavelet.optimizations.microbatches.terms import Terms, read_terms, term_gradients
from wavelet.optimizations.microbatches.verdict import Evidence
from wavelet.safety.checks.arrangements import Arrangements
from wavelet.safety.checks.history import operators_of
from wavelet.safety.checks.probe import FLOOR, GRADIENT, LOSS, OUTPUTS, Probe, Probed
from wavelet.safety.checks.projection import Projection, norm_of
from wavelet.safety.checks.rounding import MeasuredRounding, largest_difference
from wavelet.safety.checks.sandbox import DroppedActivations, refusing_replays
from wavelet.waves.weight_gradients import find_weight_gradients

ZERO = 1e-6
"""A gradient or a loss below this size is only rounding."""
_FAINT = 1e-3
"""The fraction of the gradient's norm below which a term is *faint*: comparing values says little about it."""
_MAX_TERMS = 8
"""The maximum number of terms that each get a separate backward, to see whether one is faint."""


class CheckLimit(NamedTuple):
    """The bytes that a budget leaves to a check, and a context in which a forward keeps few activations."""

    bytes: int
    recomputing: Callable[[], AbstractContextManager[Any]]


class CheckedRun(NamedTuple):
    """One call of the loss function.

    Args:
        per_sample: The loss's terms, read as if the loss looped over its samples.
        arrangements, flops: The record of operators that depend on positions, and the operations of the forward.
        has_drawn: Whether the call advanced torch's random state.
        gradient, reads_padding, has_faint_term: The findings of the backward, if one ran: the projected gradient,
            whether padding got a gradient, and whether a term contributed almost nothing.
    """

    result: Result
    per_sample: Terms
    arrangements: Arrangements
    flops: int
    has_drawn: bool
    gradient: Projection
    reads_padding: bool = False
    has_faint_term: bool = False


class CheckRuns:
    """Makes the calls of the loss function for one gradient check.

    Args:
        probe: Runs a forward or a backward without side effects, and compresses the gradient by a random projection.
        limit: The memory that a budget leaves to the check; None without a budget.

    Attributes:
        operators: The kinds of autograd node and of `Arrangements` in all runs that had a backward.
        freezes: Whether any forward has frozen trained parameters for a while.
        cost: The measured cost of a forward, completed by what the backwards have shown.
    """

    def __init__(
        self,
        model: nn.Module,
        loss: Callable[[nn.Module, Any], Any],
        device: Device,
        probe: Probe,
        limit: CheckLimit | None,
    ) -> None:
        self.model = model
        self._loss = loss
        self._device = device
        self.probe = probe
        self.limit = limit
        self._dropped = DroppedActivations(model)
        self.operators: set[str] = set()
        self.freezes = False
        self.cost: Cost | None = None

    def start_from(self, cost: Cost | None) -> None:
        """Set the cost that earlier measurements have found."""
        self.cost = cost

    @contextmanager
    def without_learning(self) -> Iterator[None]:
        """Wrap runs of artificial samples, and restore ``operators``, ``cost`` and ``freezes`` afterwards."""
        known = set(self.operators), self.cost, self.freezes
        try:
            yield
        finally:
            self.operators, self.cost, self.freezes = known

    def measure(self, microbatch: Microbatch) -> Cost:
        """Count the work in a forward."""
        saved_before = self._dropped.bytes
        probed = self.forward(microbatch)
        return probed.cost(elements_of(microbatch.batch), self._dropped.bytes - saved_before)

    def forward(self, microbatch: Microbatch) -> Probed[CheckedRun]:
        """Run a forward that keeps no activations."""
        return self._forward(microbatch, self._dropped)

    def _forward(self, microbatch: Microbatch, saving_memory: AbstractContextManager[Any]) -> Probed[CheckedRun]:
        """Call the loss function, and read its terms."""

        def call_loss() -> tuple[Tensor, tuple[float | None, Mapping[str, Any]]]:
            with saving_memory, self.probe.state.tracing_once(), refusing_replays():
                batch = move(microbatch.batch, self._device.device, copy=True)  # the loss may write to its batch
                loss, weight, outputs = split_result(delegate(self._loss, self.model, batch))
            return loss, (weight, outputs)

        random_state = RandomState(self._device)
        probed = self.probe.forward(call_loss)
        if (random_state.advanced() | used_by_both()) - {GlobalGenerator.TORCH}:
            raise Refused(Code.RANDOM_NUMBERS, "the loss draws random numbers from Python or NumPy")
        loss, graph = probed.loss, probed.graph
        terms = read_terms(loss, graph)
        if terms.nonlinear:
            text = f"the loss is not linear in its sums and means, since it applies {terms.nonlinear} to them"
            raise Refused(Code.TERMS, text)
        self.freezes |= probed.sandbox.freezes

        weight, outputs = probed.extra
        reported = num_targets(loss) if weight is None else weight
        result = Result(microbatch, loss.detach(), reported, without_caches(outputs), terms)
        flops = probed.sandbox.counts.product_flops + probed.sandbox.counts.other_flops
        per_sample = read_terms(loss, graph, per_sample=True)
        has_drawn = not random_state.is_current()
        run = CheckedRun(result, per_sample, probed.sandbox.arrangements, flops, has_drawn, gradient={})
        return Probed(loss, run, graph, probed.sandbox)

    def with_backward(self, microbatch: Microbatch, sides: Sequence[Side] | None) -> CheckedRun:
        """Run a forward and its backward. With ``sides``, also detect gradients at that padding, and faint terms."""
        recomputing = self._recomputation_for(microbatch)
        probed = self._forward(microbatch, nullcontext() if recomputing is None else recomputing())
        run = probed.extra
        self.operators |= operators_of(probed.graph) | run.arrangements.kinds
        leaks = Leaks()
        leaks.watch(probed.graph, microbatch.batch, sides or ())
        if self.cost and recomputing is None:  # our own recomputation would look like an obstacle
            graph = self.probe.trained_graph(probed)
            self.cost = self.cost._replace(temporaries=_temporaries(graph), is_serial=graph.obstacle() is not None)

        backward = self.probe.backward_of(probed)
        random_state = RandomState(self._device)
        starts = [] if sides is None else term_gradients(probed.loss)
        # A custom autograd function may not support a second backward.
        tries_terms = 1 < len(starts) <= _MAX_TERMS and not probed.graph.python_function
        term_norms = []
        if tries_terms:
            term_norms = [norm_of(backward([edge], [start], retain_graph=True)) for edge, start in starts]
        gradient = backward(probed.loss)
        if not random_state.is_current():
            raise Refused(Code.RANDOM_NUMBERS, "the backward draws random numbers")

        if tries_terms:
            has_faint_term = min(term_norms) <= _FAINT * norm_of(gradient)
        else:  # without separate backwards, any of several terms may be faint
            assert run.result.terms is not None
            has_faint_term = sum(term.uses_samples for term in run.result.terms.terms) > 1
        return run._replace(gradient=gradient, reads_padding=bool(leaks.any()), has_faint_term=has_faint_term)

    def rounding_of(self, run: CheckedRun, evidence: Evidence) -> MeasuredRounding:
        """Measure rounding by repeating a run, with its backward if it had one."""

        def repeat() -> dict[str, float]:
            microbatch = run.result.microbatch
            again = self.with_backward(microbatch, None) if run.gradient else self.forward(microbatch).extra
            loss = float(run.result.loss)
            return {
                GRADIENT: self.probe.gradient_error(run.gradient, again.gradient, evidence.first_norm),
                LOSS: abs(float(again.result.loss) - loss) / max(abs(loss), evidence.first_loss / FLOOR, ZERO),
                OUTPUTS: largest_difference(again.result.outputs, run.result.outputs),
            }

        return self.probe.rounding_of(repeat)

    def _recomputation_for(self, microbatch: Microbatch) -> Callable[[], AbstractContextManager[Any]] | None:
        """Return the budget's recomputation if the microbatch would not fit without it."""
        if self.limit is None or self.cost is None:
            return None
        needed = self.cost.training_bytes(elements_of(microbatch.batch))
        return self.limit.recomputing if needed > self.limit.bytes else None


def _temporaries(graph: Graph) -> int:
    """Return the elements of the weight gradients that autograd allocates, since we cannot add them in place."""
    in_place = {leaf for weight in find_weight_gradients(graph) for leaf in weight.leaves}
    return sum(graph.uses[node] * leaf.numel() for node, leaf in graph.leaves.items() if node not in in_place)
