"""Applies the check of independence to one call of a module, with a surrogate in place of the loss.

The surrogate is a fixed linear combination of the outputs at the real tokens. Its parts must add up to the whole.

For example, an encoder gets ids of shape (256, 40). The check takes four rows, and runs them as (4, 40), and as (1, 6)
and (3, 40). The hidden states have the shapes (4, 40, 384), (1, 6, 384) and (3, 40, 384), so they are placed by rows
and along their second dimension.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet._utils._torch.compiler import eager
from wavelet._utils._torch.modules import BatchNorm, hook_tables
from wavelet.batch.cost import Cost
from wavelet.batch.padding import Side
from wavelet.batch.rows import CannotSplit
from wavelet.devices import Device, bytes_of
from wavelet.devices.available_memory import is_allocation_failure
from wavelet.engine.runner.inside.assembly import Assembly, Placement, learn_placements
from wavelet.engine.runner.inside.calls import ModuleCall, ModuleMicrobatch, ModuleResult
from wavelet.microbatches.independence import NUM_SAMPLES, Coupled, compare, project_rows, samples_to_check
from wavelet.microbatches.merging import joined
from wavelet.microbatches.microbatch import Microbatch
from wavelet.microbatches.noise import ConstantNoise
from wavelet.microbatches.rehearsal import DroppedActivations, Rehearsal
from wavelet.microbatches.weighting import SUM
from wavelet.model.outputs import is_same_output
from wavelet.tape.entry.mode import inside

TWO_DO_NOT_FIT = "two of its samples do not fit"
_COUPLED = "its outputs or its gradient depend on the other samples"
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
class CallFinding:
    """How one kind of call runs as microbatches.

    Args:
        with_rows: The names of the argument tensors that have a row for each sample.
        trims: Whether the call's padding may be trimmed.
        placements: The placement of each per-sample output, by its leaf index.
        cost: The cost of a forward. An element is a token if padding is trimmed, and otherwise a sample.
        tolerance: The relative tolerance for comparing the module's outputs.
        sample: The memory of the longest sample.
    """

    with_rows: Sequence[str]
    trims: bool
    placements: dict[int, Placement]
    cost: Cost
    tolerance: float
    sample: SampleBytes


def require_splittable(module: nn.Module) -> None:
    """Raise `CannotSplit` if a module cannot run as microbatches with any arguments."""
    if any(isinstance(layer, BatchNorm) and layer.training for layer in module.modules()):
        raise CannotSplit("BatchNorm uses the statistics of the whole batch")
    if any(_hooks_below(module, returns_captured=False)):
        raise CannotSplit("a hook inside it expects the whole batch")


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
    with Rehearsal(call.module, device), inside(None, is_idle=True), eager(), dropped:
        made = longest.run(longest.piece([0]), {}).made()
    outputs = {id(output): output for output in made.values()}
    return SampleBytes(dropped.bytes, sum(map(bytes_of, outputs.values())))


def check(call: ModuleCall, sides: Sequence[Side], device: Device, room: float) -> CallFinding:
    """Compare a few samples of an untrimmed call with their microbatches, first with ``sides`` trimmed.

    ``room`` is the bytes that the check may take.

    Raises:
        CannotSplit: The module cannot run as microbatches, or doing so would save no memory.
    """
    reason = "it takes no tensor with a row for each sample"
    for with_rows, trimmed in _ways_to_split(call, sides):
        try:
            candidate = replace(call, with_rows=with_rows)
            sample = sample_bytes(candidate, device)
            few = _checked_samples(candidate, sides, sample, room)
            return _compare(few, few.trimming(trimmed), device, sample)
        except CannotSplit as error:
            reason = str(error)
        except Exception as error:
            if is_allocation_failure(error):
                raise
            reason = f"a microbatch raises {type(error).__name__}"
    raise CannotSplit(reason)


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
    """Return a call of a few samples of several lengths. Raises `CannotSplit` if the module is not worth a check."""
    if torch.is_grad_enabled() and 0 < sample.activations < _MIN_ACTIVATION_RATIO * sample.outputs:
        raise CannotSplit("its outputs take about as much memory as its activations")
    count = int(min(NUM_SAMPLES, call.size, room / max(1, _BYTES_PER_SAVED_BYTE * sample.activations)))
    if count < 2:
        raise CannotSplit(TWO_DO_NOT_FIT)
    return call.subset(samples_to_check(call.trimming(sides).lengths.sum(1), count))


def _compare(whole: ModuleCall, cut: ModuleCall, device: Device, sample: SampleBytes) -> CallFinding:
    """Raise `CannotSplit` unless the microbatches of ``cut`` give the outputs and the gradient of ``whole``."""
    first, *others = rows = list(range(whole.size))
    # One sample runs alone and the others in reverse, which breaks up any pairs or halves that the module relies on.
    pieces = [cut.piece([first]), cut.piece(others[::-1])]
    if cut.sides and cut.kept_share(pieces) == 1:
        raise CannotSplit("the checked samples have no padding")
    placements = _placements(whole, cut, pieces, device)
    try:
        comparison = compare(
            partial(_surrogate_loss, cut, placements),
            whole.module,
            device,
            Microbatch((whole, whole.piece(rows)), rows, {}),
            [Microbatch((cut, piece), piece.rows, {}) for piece in pieces],
            list(whole.tensors.values()),
        )
    except Coupled:
        raise CannotSplit(_COUPLED) from None
    if comparison.changed:  # the loss may read it, and would find only the last microbatch's value
        raise CannotSplit(f"its forward changes {comparison.changed!r}")
    by_sample = joined([part.outputs["by sample"] for part in comparison.parts], [piece.rows for piece in pieces])
    is_same = is_same_output(by_sample, comparison.whole.outputs["by sample"], comparison.tolerance)
    if SUM not in comparison.weightings or not is_same:
        raise CannotSplit(_COUPLED)
    width = max(1, sum(side.width(cut.fields) or 0 for side in cut.sides))
    cost = Cost.of(comparison.counts, whole.size * width, is_serial=comparison.is_serial)
    return CallFinding(whole.with_rows, bool(cut.sides), placements, cost, comparison.tolerance, sample)


def _placements(
    whole: ModuleCall, cut: ModuleCall, pieces: Sequence[ModuleMicrobatch], device: Device
) -> dict[int, Placement]:
    """Return where the microbatches lie in each output, and make sure that their results can be assembled."""
    dropped = DroppedActivations(whole.module)
    with Rehearsal(whole.module, device), inside(None, is_idle=True), eager(), dropped, ConstantNoise():
        together = _call(whole, whole.piece(list(range(whole.size))))
        apart = [_call(cut, piece) for piece in pieces]
    placements = learn_placements(cut, together, apart)
    if not placements:
        raise CannotSplit("it returns nothing for each sample")
    assembly = Assembly(cut, placements)
    with torch.no_grad():
        for part in apart:
            assembly.add(part)
    return placements


def _call(call: ModuleCall, microbatch: ModuleMicrobatch) -> ModuleResult:
    """Run a microbatch whose rows stay in the graph of the call's tensors, so that their gradients are compared too."""
    return call.run(microbatch, {name: call.tensors[name][call.index(microbatch, name)] for name in call.with_rows})


def _surrogate_loss(
    cut: ModuleCall, placements: Mapping[int, Placement], samples: tuple[ModuleCall, ModuleMicrobatch]
) -> tuple[Tensor, None, dict[str, Tensor]]:
    """Return a sum over some samples of their outputs' projections, and those projections."""
    call, piece = samples
    made = _call(call, piece).made()
    projections = []
    for index, placement in placements.items():
        output = made[index]
        if placement.axis:  # give a trimmed output its full width again, and any output zeros at the padding
            padding = placement.padding(cut, output)[piece.rows]
            missing = padding.size(placement.axis) - output.size(placement.axis)
            zeros = output.new_zeros(
                [missing if axis == placement.axis else size for axis, size in enumerate(output.shape)]
            )
            halves = [zeros, output] if cut.sides[placement.side].left else [output, zeros]
            output = torch.cat(halves, placement.axis).masked_fill(padding, 0)
        projections.append(project_rows(output))
    by_sample = torch.stack([projection.double() for projection in projections], 1)
    # Each sample has another factor, so that gradients which reach the wrong sample do not cancel.
    factors = torch.tensor(piece.rows, device=by_sample.device)[:, None] + 1.0
    return (by_sample * factors).sum(), None, {"by sample": by_sample.detach()}
