"""Applies the check of independence to a batch that an asynchronous rule divides among its waves."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from torch import Tensor

from wavelet._utils._torch.compiler import eager
from wavelet._utils._torch.modules import BatchNorm
from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.batch.rows import CannotSplit
from wavelet.batch.samples import Part, Samples
from wavelet.devices import Device, move, tensors_in
from wavelet.devices.device import autocasting
from wavelet.engine.asynchronous.counts import Counts, find_counts
from wavelet.engine.asynchronous.division import SplitFindings
from wavelet.engine.asynchronous.tensors import WaveTensors
from wavelet.engine.common.options import Options
from wavelet.exchange.counts import REPORTED, SAMPLES
from wavelet.exchange.transport.fsdp import is_sharded
from wavelet.microbatches.independence import Comparison, Coupled, compare
from wavelet.microbatches.merging import joined
from wavelet.microbatches.microbatch import Microbatch
from wavelet.microbatches.rehearsal import Rehearsal
from wavelet.microbatches.weighting import SUM
from wavelet.model.loss import split_result
from wavelet.tape.entry.scopes import leave_alone, on_this_thread

SAMPLES_TO_TRY = 32
LEAST_TO_NORMALIZE = 24
"""The fewest samples for BatchNorm over halves; with 16, a small network's final loss was a tenth higher."""


def check_parts(
    tensors: WaveTensors, options: Options, part: Part, samples: Samples, device: Device, known: SplitFindings | None
) -> SplitFindings:
    """Check that a few samples' gradient is the mean of their halves', and find the outputs that are not per sample.

    In the check, BatchNorm layers use their running statistics. If it cannot compare
    the gradients, nothing is found.

    Args:
        tensors: Those of an idle wave.
        part: The whole batch that is being divided, with at least two samples.
        samples: The helper that locates and selects the batch's samples.
        known: The findings from an earlier batch, if any. With them, no error is raised, since it would end a run
            midway, and no warning is repeated.

    Raises:
        ValueError: The loss is a sum over the samples.
    """
    if is_sharded(tensors.model):  # no rank has the whole gradient
        return SplitFindings()
    assert part.samples is not None
    words = options.words
    whole = words.whole.format("K")
    outputs: list[Mapping[str, Any]] = []
    ranks_of_normalized: set[int] = set()
    few = samples.some(part.batch, SAMPLES_TO_TRY, uncommon=True)
    halves = samples.divide(few.batch, 2)
    unlike = ""
    with suppress(CannotSplit), _rehearsing(tensors, device):
        for layer in tensors.model.modules():
            if isinstance(layer, BatchNorm) and layer.training:
                layer.eval()
                if type(layer).forward is BatchNorm.forward:  # a subclass may reshape its input
                    layer.register_forward_pre_hook(lambda _, inputs: ranks_of_normalized.add(inputs[0].dim()))

        def forward(batch: Any) -> tuple[Tensor, float | None, Mapping[str, Any]]:
            with autocasting(device.device, options.autocast):
                result = split_result(options.loss(tensors.model, move(batch, device.device, copy=True)))
            outputs.append(result[2])
            return result

        try:
            comparison = compare(forward, tensors.model, device, _microbatch(few), list(map(_microbatch, halves)))
            unlike = _against_mean(comparison, may_raise=known is None)
        except Coupled as error:
            unlike = str(error)
    if unlike:
        unlike += (
            f". If a term is a sum over samples, take their mean; if it is a mean over tokens, "
            f"{words.weight.format('their number')}; if samples interact, or time is the first dimension, keep batches "
            f"whole with {whole}"
        )
    elif 2 in ranks_of_normalized and part.samples < LEAST_TO_NORMALIZE:  # no spatial positions add to the statistics
        unlike = (
            f"BatchNorm takes its statistics from parts of a batch of {part.samples} samples, and learns worse from so "
            f"few; keep batches whole with {whole}"
        )
    told = known is not None and known.told
    if unlike and not told:
        warn(
            f"the batch is split, but its loss is not the mean of the losses of its microbatches: {unlike}.",
            ScheduleWarning,
        )
    return SplitFindings(_single_outputs(outputs, halves), told or bool(unlike))


def check_counters(
    tensors: WaveTensors, options: Options, part: Part, samples: Samples, device: Device, begun: dict[Any, Any]
) -> Counts | None:
    """Check on a few samples what the counters count, in a model whose forward changes more than running means.

    The arguments are those of `check_parts` and `find_counts`. The result is None if the forward fails with so few
    samples.
    """
    if is_sharded(tensors.model):  # the other ranks may not be checking
        return None
    few = samples.some(part.batch, SAMPLES_TO_TRY)

    def run(part: Part) -> None:
        with autocasting(device.device, options.autocast):
            loss, *_ = split_result(options.loss(tensors.model, move(part.batch, device.device, copy=True)))
        loss.backward()  # frees the tensors that the forward has saved

    counts, shaped = None, list[str]()
    with suppress(Exception), _rehearsing(tensors, device):
        runs = [partial(run, subset) for subset in (few, *samples.divide(few.batch, 2))]
        counts, shaped = find_counts(tensors, begun, runs)
    if shaped:
        warn(
            f"the batch is split, but the forward keeps {shaped[0]!r}, a buffer with an entry for each sample, which "
            "the next microbatch would use for other samples. If it carries state, keep batches whole with "
            f"{options.words.whole.format('K')}, or use waves=1.",
            ScheduleWarning,
        )
    return counts


def _microbatch(part: Part) -> Microbatch:
    assert part.samples is not None
    return Microbatch(part.batch, list(range(part.samples)), {SAMPLES: part.samples})


def _against_mean(comparison: Comparison, *, may_raise: bool) -> str:
    """Return how the loss differs from what the rules take it for: a mean over what it reports, or else its samples."""
    is_reported = all(part.reported is not None for part in comparison.parts)
    if (REPORTED if is_reported else SAMPLES) in comparison.weightings:
        return ""
    if SUM not in comparison.weightings:
        return "it is no mean over the count that it reports"
    if may_raise:
        raise ValueError(
            "the loss is a sum over the samples, but this rule averages the gradients of microbatches. Use "
            "update='synchronous', or use reduction='mean' and retune the learning rate."
        )
    return "it is a sum over the samples"


def _single_outputs(outputs: list[Mapping[str, Any]], halves: list[Part]) -> frozenset[str]:
    """Given the outputs of the samples and then of their halves, name those that have no entry for each sample."""
    if len(outputs) <= len(halves):  # the loss has raised
        return frozenset()
    whole, *parts = outputs
    numbers = [half.numbers or () for half in halves]
    together = {name: joined([part.get(name) for part in parts], numbers) for name in whole}
    return frozenset(name for name, output in whole.items() if _outline(together[name]) != _outline(output))


@contextmanager
def _rehearsing(tensors: WaveTensors, device: Device) -> Iterator[None]:
    """Surround the forwards of a check, which leave no trace. Compiling would take longer than all of them."""
    with tensors.installed(), eager(), on_this_thread(leave_alone), Rehearsal(tensors.model, device):
        yield


def _outline(value: Any) -> Any:
    return len(value) if isinstance(value, (list, tuple)) else [tensor.shape for tensor in tensors_in(value)]
