"""The one check of independence: a few samples run together and in parts, and their gradients are compared.

It serves ``microbatches=`` and budgets, microbatches inside modules, and the asynchronous rules. It also finds what the
loss is a mean over. For example, parts of one and three texts have 5 and 35 labels. If an eighth of the first part's
gradient and seven eighths of the second's add up to that of all four texts, the loss is a mean over labels.

The check sees only a few samples of one batch. A loss that begins to couple its samples later is not noticed.
"""

import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet._utils._torch import processor
from wavelet._utils._torch.autograd import clear_cached_weights
from wavelet._utils._torch.compiler import eager
from wavelet._utils._torch.tensors import version_of
from wavelet.batch.operator_counts import OperatorCounts
from wavelet.batch.rows import CannotSplit
from wavelet.devices.available_memory import is_allocation_failure
from wavelet.devices.device import Device, RandomState
from wavelet.microbatches.microbatch import Microbatch, Result
from wavelet.microbatches.noise import ConstantNoise
from wavelet.microbatches.rehearsal import DroppedActivations, Rehearsal
from wavelet.microbatches.weighting import all_shares
from wavelet.model.graph import Graph
from wavelet.model.loss import num_targets
from wavelet.model.snapshot import Snapshot
from wavelet.tape.entry.mode import inside
from wavelet.waves.executor import without_autocast

TOLERANCE = 1e-4
"""The relative difference that counts as rounding in float32, whose sums depend on their order."""
_TOLERANCE_WITH_KINKS = 2e-3
"""Rounding flips a few ReLUs, each of which changes a whole path of the gradient."""
TOLERANCE_ON_GPU = 3e-3
"""A GPU may multiply in TF32, which has 10 bits of mantissa."""
TOLERANCE_IN_16_BITS = 4e-2
"""bfloat16 has 7 bits of mantissa."""
_AS_GOOD = 2
"""A weighting is ruled out if its difference is over this many times the best one's, and more than `_NEGLIGIBLE`."""
_NEGLIGIBLE = 1e-5
_QUANTILES = (0.0, 0.6, 1.0, 0.3)
"""The length quantiles of the checked samples. They are unsorted, to expose code that sorts its samples."""
NUM_SAMPLES = len(_QUANTILES)

Forward = Callable[[Any], tuple[Tensor, "float | None", Mapping[str, Any]]]
"""Takes the ``batch`` of a `Microbatch`, and returns its loss, the weight of that loss or None, and its outputs."""


class Coupled(CannotSplit):
    """No weighting makes the parts add up to the whole. The relative ``difference`` is infinite if a part is NaN."""

    def __init__(self, difference: float) -> None:
        super().__init__(f"the loss couples its samples: in parts, its result differs by {difference:.2g} of its size")
        self.difference = difference


class Inconclusive(CannotSplit):
    """The samples have shown nothing, and those of a later batch may."""


class Comparison(NamedTuple):
    """What a check that has passed has found.

    Args:
        weightings: The weightings under which the parts add up to the whole, in the order of preference.
        whole, parts: What the loss has returned.
        tolerance: The relative difference that is due to rounding.
        counts: The operators of the forward on all checked samples.
        is_serial: Whether the backward must run alone, so that microbatches get no second wave.
        changed: The name of an attribute that each forward changes, or an empty string.
    """

    weightings: list[str]
    whole: Result
    parts: list[Result]
    tolerance: float
    counts: OperatorCounts
    is_serial: bool
    changed: str


class _Trial(NamedTuple):
    """One forward and backward. ``gradient`` is a linear sketch of the gradient."""

    result: Result
    gradient: Tensor
    noise: ConstantNoise
    is_serial: bool


def samples_to_check(lengths: Tensor, count: int = NUM_SAMPLES, preferred: Sequence[int] = ()) -> list[int]:
    """Return the indexes of at most ``count`` samples of different ``lengths``: ``preferred`` or the shortest first."""
    order = lengths.argsort(stable=True).tolist()
    shortest, *others = [order[round(quantile * (len(order) - 1))] for quantile in _QUANTILES]
    return list(dict.fromkeys([*(preferred or [shortest]), *others, *order]))[:count]


def compare(
    forward: Forward,
    module: nn.Module,
    device: Device,
    whole: Microbatch,
    parts: Sequence[Microbatch],
    inputs: Sequence[Tensor] = (),
) -> Comparison:
    """Find how the ``parts`` add up to the ``whole``, in the loss and in the gradients of ``module`` and ``inputs``.

    Raises:
        CannotSplit: They do not, or the forward does something that must happen once for each batch, or it raises.
    """
    leaves = [leaf for leaf in (*module.parameters(), *inputs) if leaf.requires_grad]
    try:
        with Rehearsal(module, device) as rehearsal, inside(None, is_idle=True), eager():
            rehearsal.shield(leaves)
            run = partial(_run, forward, leaves, rehearsal, RandomState(device))
            together = run(whole)
            # The first forward may have set something up, such as a table of positions, which is no change.
            modules, writes = Snapshot(module.named_modules()), _count_weight_writes(module, rehearsal)
            with warnings.catch_warnings(action="ignore"):  # such as torch's about the variance of a single sample
                apart = [run(part) for part in parts]
            if rehearsal.has_communicated:
                raise CannotSplit("the loss communicates with other ranks")
            # A few samples may stay below a limit on such a total, which the whole batch exceeds.
            if any(trial.noise.num_rows_summed != together.noise.num_rows_summed for trial in apart):
                raise CannotSplit("the forward counts across its samples, as experts with a capacity do")
            if change := next(modules.changed_buffers(waits=True), None):
                raise CannotSplit(f"the forward changes {change.name.strip('.')!r}")
            if writes != _count_weight_writes(module, rehearsal):
                raise CannotSplit("the forward changes a parameter")
            changed = next((change.name.strip(".") for change in modules.changes(by_value=False)), "")
    except Exception as error:
        if isinstance(error, CannotSplit) or is_allocation_failure(error):
            raise
        first_line = str(error).partition("\n")[0]
        raise CannotSplit(f"a few samples by themselves raise {type(error).__name__} ({first_line})") from None
    tolerance = tolerance_of(together.noise, device)
    weightings = _matching_weightings(together, apart, tolerance)
    results, counts = [trial.result for trial in apart], together.noise.counts
    return Comparison(weightings, together.result, results, tolerance, counts, together.is_serial, changed)


def results_of(forward: Forward, module: nn.Module, device: Device, samples: Sequence[Microbatch]) -> list[Result]:
    """Rehearse only the forwards, which need no memory for activations."""
    results = []
    with Rehearsal(module, device), inside(None, is_idle=True), eager(), DroppedActivations(module):
        random_state = RandomState(device)
        for microbatch in samples:
            random_state.restore()
            with ConstantNoise():
                loss, weight, outputs = forward(microbatch.batch)
            reported = num_targets(loss, waits=True) if weight is None else weight
            results.append(Result(microbatch, loss.detach(), reported, outputs))
    return results


def _count_weight_writes(module: nn.Module, rehearsal: Rehearsal) -> int:
    """A version misses writes through ``.data`` and to a teacher, and the log those inside of torch's functions."""
    return sum(map(version_of, module.parameters())) + rehearsal.writes.num_weight_writes


def _run(
    forward: Forward, leaves: Sequence[Tensor], rehearsal: Rehearsal, random_state: RandomState, samples: Microbatch
) -> _Trial:
    random_state.restore()  # a draw for the batch as a whole, such as LayerDrop's, must be the same in each run
    clear_cached_weights()
    with ConstantNoise() as noise:
        loss, weight, outputs = forward(samples.batch)
    if any(leaf.grad is not None for leaf in leaves):
        raise CannotSplit("the loss runs a backward of its own")
    reported = num_targets(loss, waits=True) if weight is None else weight
    graph = Graph(loss)
    rehearsal.shield(graph.leaves.values())
    is_serial = bool(graph.obstacle())
    gradient = _sketched_gradient(loss, leaves)
    return _Trial(Result(samples, loss.detach(), reported, outputs), gradient, noise, is_serial)


def _sketched_gradient(loss: Tensor, leaves: Sequence[Tensor]) -> Tensor:
    """Run the backward, and keep only one number for each row of a gradient, so that the check needs little memory."""
    sketches = {id(leaf): torch.zeros(leaf.shape[:1].numel(), device="cpu", dtype=torch.float64) for leaf in leaves}

    def take(leaf: Tensor) -> None:
        if leaf.grad is not None:
            sketches[id(leaf)] += project_rows(leaf.grad.to_dense()).cpu()
            leaf.grad = None

    hooks = [leaf.register_post_accumulate_grad_hook(take) for leaf in leaves]
    try:
        if loss.requires_grad:
            with without_autocast(loss.device), ConstantNoise():  # a checkpointed block draws again
                loss.backward()
    finally:
        for hook in hooks:
            hook.remove()
    return torch.cat([torch.zeros(0, device="cpu", dtype=torch.float64), *sketches.values()])


def project_rows(tensor: Tensor) -> Tensor:
    """Return one fixed linear combination of the entries of each row, in float32 or better."""
    values = torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
    rows = values.reshape(tensor.shape[:1].numel(), values.shape[min(1, tensor.dim()) :].numel())
    rows = rows.to(torch.promote_types(rows.dtype, torch.float32))
    # These coefficients have no period, and need no random generator.
    coefficients = torch.arange(1, rows.size(1) + 1, device="cpu", dtype=torch.float64).square().sin()
    with torch.autocast(rows.device.type, enabled=False):
        return rows @ coefficients.to(rows)


def tolerance_of(noise: ConstantNoise, device: Device) -> float:
    """Return the relative difference that is due to rounding in the operators that ``noise`` has seen."""
    is_cpu = device.device.type == "cpu"
    if noise.has_16_bits or (is_cpu and processor.current().rounds_any_float32()):
        return TOLERANCE_IN_16_BITS
    if not is_cpu:
        return TOLERANCE_ON_GPU
    return _TOLERANCE_WITH_KINKS if noise.has_kinks else TOLERANCE


def _matching_weightings(whole: _Trial, parts: Sequence[_Trial], tolerance: float) -> list[str]:
    loss = whole.result.loss.item()
    if not (whole.result.loss.isfinite() and whole.gradient.isfinite().all()):
        raise Inconclusive("the loss or its gradient is not finite on the checked samples")
    if not loss and not whole.gradient.any():
        raise Inconclusive("the loss and its gradient are zero on the checked samples")
    differences = {}
    for weighting, shares in all_shares([part.result for part in parts]).items():
        # A part without a share is left out, since its mean over nothing may be NaN.
        counted = [(part, share) for part, share in zip(parts, shares, strict=True) if share]
        losses = [share * part.result.loss.double().cpu().reshape(1) for part, share in counted]
        differences[weighting] = max(
            relative_difference(whole.gradient, [share * part.gradient for part, share in counted]),
            relative_difference(torch.tensor([loss], device="cpu", dtype=torch.float64), losses),
        )
    least = min(differences.values())
    if least > tolerance:
        raise Coupled(least)
    limit = min(tolerance, max(_AS_GOOD * least, _NEGLIGIBLE))
    return [weighting for weighting, difference in differences.items() if difference <= limit]


def relative_difference(total: Tensor, terms: Sequence[Tensor]) -> float:
    """Return how far the terms' sum is from ``total``, relative to the largest, since terms may cancel."""
    size = max(float(tensor.norm()) for tensor in (total, *terms))
    distance = float((torch.stack(list(terms)).sum(0) - total).norm().nan_to_num(torch.inf, torch.inf))
    return distance / size if 0 < size < torch.inf else distance
