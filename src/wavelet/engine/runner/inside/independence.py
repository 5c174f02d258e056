"""The sampled check that a module treats its samples independently, in its outputs and in its gradient.

1. Up to four samples run as one call, and as two microbatches whose outputs are put together.
2. The outputs must agree at the real tokens. So must the gradient of one fixed random combination of them, which
   stands in for the loss. A difference passes if other rounding moves the one call's results about as far.
3. NaN in one sample must not reach the outputs of another.
4. Padding is trimmed only if the loss is known not to read it from the outputs, and if rule 2 also holds for samples
   with far more of it.

For example, an encoder gets ids of shape (256, 40). The check takes four rows, and runs them as (4, 40), and as (1, 6)
and (3, 40). The hidden states have the shapes (4, 40, 384), (1, 6, 384) and (3, 40, 384), so they are placed by rows
and along their second dimension.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor, nn

from wavelet._utils._torch.compiler import eager
from wavelet._utils._torch.modules import BatchNorm, hook_tables
from wavelet.batch.cost import Cost
from wavelet.batch.padding import Side
from wavelet.batch.rows import Rows
from wavelet.decisions.faults import is_due_to_the_loss
from wavelet.decisions.refusal import Code, Mismatch, Refusal, Refused, refusal_for
from wavelet.devices import Device, bytes_of, tensors_in
from wavelet.engine.runner.inside.assembly import Assembly, Placement, learn_placements
from wavelet.engine.runner.inside.calls import ModuleCall, ModuleMicrobatch, ModuleResult, leaves_of
from wavelet.engine.runner.inside.poison import reaches_other_samples
from wavelet.model.graph import Graph
from wavelet.model.outputs import is_same_output
from wavelet.optimizations.skipping.deferred import computed
from wavelet.optimizations.skipping.fast_path import FastPath
from wavelet.safety.checks.history import operators_of
from wavelet.safety.checks.more_padding import fully_trimmed, with_more_padding
from wavelet.safety.checks.probe import GRADIENT, OUTPUTS, Probe
from wavelet.safety.checks.projection import Projection
from wavelet.safety.checks.rounding import largest_difference, within
from wavelet.safety.checks.sampling import at_quantiles
from wavelet.safety.checks.sandbox import DroppedActivations, Sandbox
from wavelet.safety.checks.stand_ins import StandIns
from wavelet.safety.state.rehearsal import rehearsal

EARLIER_GRAPH = Refusal(Code.EARLIER_GRAPH, "it uses a tensor with a gradient that is none of its arguments")
TWO_DO_NOT_FIT = Refusal(Code.OVER_BUDGET, "two of its samples do not fit")
_QUANTILES = (0.6, 0.0, 1.0, 0.3)
"""The length quantiles of the checked samples. They are unsorted, to expose a module that sorts its samples."""
_MIN_ACTIVATION_RATIO = 2
"""The smallest ratio of a module's activations to its outputs at which splitting pays. The outputs stay in memory."""
_BYTES_PER_SAVED_BYTE = 1.5
"""A sample's memory in the check as a multiple of its activations, which allows for the backward's temporaries."""
_CAPTURING_MODULE = "transformers.utils.output_capturing"
_CAPTURING_FLAG = "_output_capturing_hooks_installed"


class SampleBytes(NamedTuple):
    """The memory of one sample in a module."""

    activations: int
    outputs: int


@dataclass
class Finding:
    """How one kind of call runs as microbatches.

    Args:
        with_rows: The names of the argument tensors that have a row for each sample.
        trims: Whether the call's padding may be trimmed.
        placements: The placement of each per-sample output, by its leaf index.
        cost: The cost of a forward. An element is a token if padding is trimmed, and otherwise a sample.
        tolerance: The relative tolerance for comparing the module's outputs.
        operators: The kinds of autograd node that the check has seen.
        sample: The memory of the longest sample.
    """

    with_rows: Sequence[str]
    trims: bool
    placements: dict[int, Placement]
    cost: Cost
    tolerance: float
    operators: set[str]
    sample: SampleBytes


def obstacle(module: nn.Module) -> Refusal | None:
    """Return a reason why a module cannot run as microbatches with any arguments, or None."""
    if any(isinstance(layer, BatchNorm) and layer.training for layer in module.modules()):
        return Refusal(Code.BATCH_STATISTICS, "BatchNorm uses the statistics of the whole batch")
    if any(_hooks_below(module, returns_captured=False)):
        return Refusal(Code.HOOK, "a hook inside it expects the whole batch")
    return None


def _hooks_below(module: nn.Module, *, returns_captured: bool) -> Iterator[Any]:
    """Yield the hooks of a module's descendants, except those with which transformers collects what it returns."""
    returns_captured |= vars(module).get(_CAPTURING_FLAG, False)
    for child in module.children():
        for table in hook_tables(child):
            for hook in table.values():
                is_capturing = getattr(hook, "__module__", "") == _CAPTURING_MODULE
                if not (is_capturing and returns_captured):
                    yield hook
        yield from _hooks_below(child, returns_captured=returns_captured)


def sample_bytes(call: ModuleCall, device: Device) -> SampleBytes:
    """Return the memory of the longest sample, without keeping its activations."""
    longest = call.subset([int(call.lengths.sum(1).argmax())])
    dropped = DroppedActivations(call.module)
    with rehearsal(call.module, device, watches=False), eager(), Sandbox(call.module), dropped:
        made = longest.run(longest.piece([0]), {}).made()
    outputs = {id(output): output for output in made.values()}
    return SampleBytes(dropped.bytes, sum(map(bytes_of, outputs.values())))


def check(call: ModuleCall, sides: Sequence[Side], device: Device, room: float, fast: FastPath | None) -> Finding:
    """Compare a few samples with their microbatches, first with the padding of ``sides`` trimmed.

    Args:
        call: The untrimmed call to check.
        sides: The groups of padded arguments that may be trimmed.
        room: The bytes that the check may take.
        fast: The batch's fast path if it skips tokens, or None.

    Raises:
        Refused: The module cannot run as microbatches, or doing so would save no memory.
    """
    refusal = Refusal(Code.UNKNOWN_SAMPLES, "it takes no tensor with a row for each sample")
    for with_rows, trimmed in _ways_to_split(call, sides):
        try:
            candidate = replace(call, with_rows=with_rows)
            sample = sample_bytes(candidate, device)
            few = _checked_samples(candidate, sides, sample, room)
            with rehearsal(call.module, device, watches=False) as saved, eager():
                probe = Probe(call.module, device, saved.modules)
                finding = _compare(probe, few, few.trimming(trimmed), sample)
                if _is_padding_unread(few, few.trimming(trimmed), finding, fast):
                    return finding
        except Mismatch as error:
            refusal = error.refusal
        except Refused as error:
            if error.refusal.code is Code.EARLIER_GRAPH:  # reword the reason for a module instead of the loss
                raise Refused(*EARLIER_GRAPH) from None
            raise
        except Exception as error:
            if not is_due_to_the_loss(error):
                raise
            refusal = refusal_for(error, "a microbatch")
    raise Refused(*refusal)


def _ways_to_split(call: ModuleCall, sides: Sequence[Side]) -> list[tuple[list[str], list[Side]]]:
    """Return which arguments may have a row for each sample, and which sides may be trimmed; the best way first."""
    # A vector of positions may happen to have as many entries as there are samples.
    without_vectors = [name for name in call.with_rows if call.tensors[name].dim() > 1]
    ways: list[tuple[list[str], list[Side]]] = []
    for with_rows in (list(call.with_rows), without_vectors):
        for trimmed in (list(sides), []):
            if with_rows and (with_rows, trimmed) not in ways:
                ways.append((with_rows, trimmed))
    return ways


def _checked_samples(call: ModuleCall, sides: Sequence[Side], sample: SampleBytes, room: float) -> ModuleCall:
    """Return a call of a few samples of several lengths. Raises `Refused` if the module is not worth a check."""
    if torch.is_grad_enabled() and 0 < sample.activations < _MIN_ACTIVATION_RATIO * sample.outputs:
        raise Refused(Code.MORE_MEMORY, "its outputs take about as much memory as its activations")
    fitting = room / max(1, _BYTES_PER_SAVED_BYTE * sample.activations)
    count = int(min(len(_QUANTILES), call.size, fitting))
    if count < 2:
        raise Refused(*TWO_DO_NOT_FIT)
    order = call.trimming(sides).lengths.sum(1).argsort(stable=True).tolist()
    return call.subset(list(dict.fromkeys([*at_quantiles(order, _QUANTILES), *order]))[:count])


def _compare(probe: Probe, whole: ModuleCall, cut: ModuleCall, sample: SampleBytes) -> Finding:
    """Raise `Mismatch` unless the microbatches of ``cut`` give the outputs and the gradient of ``whole``."""
    rows = list(range(whole.size))
    # Run one sample alone and the others in reverse, which breaks up any pairs or halves that the module relies on.
    microbatches = [cut.piece([1]), cut.piece([row for row in reversed(rows) if row != 1])]
    placements, cost, operators = _outline(whole, cut, microbatches)
    if not placements:
        raise Mismatch(Code.OUTPUT, "it returns nothing for each sample")

    _require_same_results(probe, whole, cut, microbatches, placements)
    if reaches_other_samples(whole, placements):
        raise Mismatch(Code.COUPLES_SAMPLES, "it combines several samples, if only with a weight of zero for now")
    if cut.sides:
        _compare_with_more_padding(probe, cut, placements)
    return Finding(whole.with_rows, bool(cut.sides), placements, cost, probe.output_tolerance, operators, sample)


def _require_same_results(
    probe: Probe,
    whole: ModuleCall,
    cut: ModuleCall,
    microbatches: Sequence[ModuleMicrobatch],
    placements: Mapping[int, Placement],
) -> None:
    """Raise `Mismatch` if the microbatches' outputs or gradient differ from the whole call's by more than rounding."""
    all_rows = whole.piece(list(range(whole.size)))

    def run_whole() -> tuple[list[Tensor], Projection]:
        untrimmed = dict.fromkeys(placements, Placement())
        return _run(probe, Assembly(whole, untrimmed), whole, [all_rows], cut, placements)

    def repeat_whole() -> dict[str, float]:
        other_outputs, other_gradient = run_whole()
        return {
            OUTPUTS: largest_difference(other_outputs, outputs),
            GRADIENT: probe.gradient_error(gradient, other_gradient),
        }

    outputs, gradient = run_whole()
    outputs_of_parts, gradient_of_parts = _run(probe, Assembly(cut, placements), cut, microbatches, cut, placements)
    tolerance = probe.output_tolerance
    rounding = probe.rounding_of(repeat_whole)
    are_outputs_within = partial(is_same_output, outputs_of_parts, outputs)
    if not are_outputs_within(rounding.tolerance_in_check(OUTPUTS, tolerance, are_outputs_within)):
        raise Mismatch(Code.COUPLES_SAMPLES, "its outputs depend on the other samples")
    error = probe.gradient_error(gradient, gradient_of_parts)
    if error > rounding.tolerance_in_check(GRADIENT, tolerance, within(error)):
        raise Mismatch(Code.COUPLES_SAMPLES, "its gradient depends on the other samples")


def _compare_with_more_padding(probe: Probe, cut: ModuleCall, placements: Mapping[int, Placement]) -> None:
    """Raise `Mismatch` if trimming changes the results for two samples that are mostly padding."""
    rows = Rows(cut.fields, cut.size, lambda indexes: cut.subset(indexes).fields, is_aligned=True)
    pair = [0, 1]
    for padded in with_more_padding(rows, pair, cut.sides, may_widen=False):
        whole = cut.subset(pair).with_fields(padded.batch)
        trimmed = whole.trimming(fully_trimmed(cut.sides))
        try:
            _require_same_results(probe, whole, trimmed, [trimmed.piece(pair)], placements)
        except Mismatch:
            raise Mismatch(Code.READS_PADDING, "its results change with the amount of padding") from None
        except Exception as error:
            if not (isinstance(error, Refused) or is_due_to_the_loss(error)):
                raise
            probe.state.restore()  # the module rejects these made-up samples
        else:
            return


def _outline(
    whole: ModuleCall, cut: ModuleCall, microbatches: Sequence[ModuleMicrobatch]
) -> tuple[dict[int, Placement], Cost, set[str]]:
    """Return the outputs' placements, the cost and the kinds of autograd node, without keeping activations."""
    sandbox = Sandbox(whole.module)
    with DroppedActivations(whole.module):
        with sandbox:
            whole_result = _call(whole, whole.piece(list(range(whole.size))))
        width = max(1, sum(side.width(cut.fields) or 0 for side in cut.sides))
        cost = sandbox.cost(whole.size * width, saved_bytes=0)
        with sandbox:
            part_results = [_call(cut, microbatch) for microbatch in microbatches]
        placements = learn_placements(cut, whole_result, part_results)
    graph = Graph(*tensors_in([run.result for run in (whole_result, *part_results)]))
    return placements, cost, operators_of(graph)


def _call(call: ModuleCall, microbatch: ModuleMicrobatch) -> ModuleResult:
    """Run a microbatch whose rows stay in the graph of the call's tensors, so that their gradients are compared too."""
    return call.run(microbatch, {name: call.tensors[name][call.index(microbatch, name)] for name in call.with_rows})


def _run(
    probe: Probe,
    assembly: Assembly,
    call: ModuleCall,
    microbatches: Sequence[ModuleMicrobatch],
    cut: ModuleCall,
    placements: Mapping[int, Placement],
) -> tuple[list[Tensor], Projection]:
    """Return the assembled outputs, with zeros at what ``cut`` trims, and the gradient of their random combination."""

    def forward() -> tuple[Tensor, list[Tensor]]:
        for microbatch in microbatches:
            assembly.add(_call(call, microbatch))
        outputs = [_at_real_tokens(assembly.leaves[index], placements.get(index), cut) for index in assembly.made]
        return _random_combination(outputs), outputs

    probed = probe.forward(forward)
    gradient = probe.gradient(probed) if probed.loss.requires_grad else {}
    return [output.detach() for output in probed.extra], gradient


def _random_combination(outputs: Sequence[Tensor]) -> Tensor:
    """Return a surrogate loss: a random linear combination of the outputs, with the same coefficients each time."""
    terms = []
    for seed, output in enumerate(outputs):
        if output.requires_grad:
            direction = torch.from_numpy(numpy.random.default_rng(seed).standard_normal(output.shape, numpy.float32))
            terms.append((output * direction.to(output)).sum().real)
    return sum(terms[1:], terms[0]) if terms else torch.zeros((), device="cpu")


def _at_real_tokens(output: Tensor, placement: Placement | None, call: ModuleCall) -> Tensor:
    if placement is None or not placement.axis:
        return output
    padding = call.sides[placement.side].padding(call.fields).to(output.device)
    shape = [size if axis in (0, placement.axis) else 1 for axis, size in enumerate(output.shape)]
    return output.masked_fill(padding.view(shape), 0)


def _is_padding_unread(whole: ModuleCall, cut: ModuleCall, finding: Finding, fast: FastPath | None) -> bool:
    """Whether the loss is known not to read what trimming would take from the outputs.

    This is known if skipping changes the outputs at every padded token, since an audit puts outliers there. Skipping
    does not change a returned mask, or features that the module has set to zero, on which the loss may rely.
    """
    trimmed = {index: placement for index, placement in finding.placements.items() if placement.axis}
    if not trimmed:
        return True
    if fast is None:
        return False
    all_rows = whole.piece(list(range(whole.size)))
    trial = replace(fast, is_trial=True, stand_ins=StandIns.OUTLIERS, has_dropout=False)
    with Sandbox(whole.module), DroppedActivations(whole.module):
        plain = leaves_of(whole.run(all_rows, {}).result)
        with trial.microbatch(whole.tensors, (), measuring=False):
            skipped = whole.run(all_rows, {}).result
        skipped = computed(leaves_of(skipped))
    for index, placement in trimmed.items():
        differs = ~torch.isclose(plain[index], skipped[index], rtol=finding.tolerance, atol=0)
        differs_by_token = differs.movedim(placement.axis, 1).unsqueeze(-1).flatten(2).any(2).cpu()  # (samples, width)
        padding = cut.sides[placement.side].padding(cut.fields)
        if not differs_by_token[padding].all():
            return False
    return True
