"""Deciding for each kind of batch whether tokens are skipped, by a sampled comparison with the unskipped model.

1. A few samples run once as they are written and once with skipping. Their loss, their gradient and their outputs at
   the real tokens must agree.
2. In that trial the skipped tokens hold outliers, so that even a maximum over the padding shows. If the loss cannot
   take those, as a logarithm of probabilities cannot, they hold the extremes of the real tokens instead.
3. If the trial fails and has used a fast kernel or a guess, such as shared prefixes, it is repeated without those.
4. A difference beyond rounding is final, since a later match would be luck. Too little gain is tried again soon.

For example, of a batch of shape (32, 60) the check takes four texts with 31, 8, 60 and 17 tokens. The linear layers
compute 240 rows in the reference, and at most 116 in the trial.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any, NamedTuple

from torch import Tensor

from wavelet._utils.blame import delegate
from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.devices import map_tensors, move
from wavelet.waves.batch import cost
from wavelet.waves.batch.cost import elements_of
from wavelet.waves.batch.layouts import Padding
from wavelet.waves.batch.padding import Side, find_sides
from wavelet.waves.batch.rows import Rows, fields_of
from wavelet.waves.checks.history import operators_of
from wavelet.waves.checks.probe import FLOOR, Checker, Probe, Probed, require_gradient
from wavelet.waves.checks.projection import Projection, norm_of
from wavelet.waves.checks.rounding import MAX_ROUNDING, ROUNDING_MARGIN, OtherRounding
from wavelet.waves.checks.sampling import at_quantiles, narrowed, shortest_first
from wavelet.waves.faults import is_own_fault
from wavelet.waves.kernels.attention import FastAttention
from wavelet.waves.kernels.registry import KERNELS
from wavelet.waves.ledger import CHUNKS, DROPOUT, PREFIXES, SELECTION, TOKENS
from wavelet.waves.loss import split_result
from wavelet.waves.outputs import is_same_output, needs_padding, without_caches
from wavelet.waves.refusal import Code, Feature, Mismatch, Refusal, Refused, Scope, refusal_for, refused_feature
from wavelet.waves.skipping.fast_path import FastPath
from wavelet.waves.skipping.gpu_cost import GpuWorkload
from wavelet.waves.skipping.verdict import GUESSES

_MAX_COMPUTED = 0.95
"""The share of the linear layers' work above which packing and unpacking cost more than skipping saves."""
_MAX_REPEATED = 0.03
"""The share of that work which selecting tokens may waste, where all of them are needed later."""
_WITH_DROPOUT = 0.93
"""The time that is left when dropout is ours, and draws no masks for the padding."""
_SMALL_LOSS = 1e-2
"""A loss may be what is left of larger terms, so below this size losses are compared absolutely."""
_ALWAYS_ADDED = {"IndexSelectBackward0", "IndexBackward0", "SplitBackward0", "SoftmaxBackward0", "SafeSoftmaxBackward0"}
"""The nodes that packing, selecting and attention may add in other batches than the checked one."""
_ADDED_BY_CHUNKS = {"GatherBackward0", "LogSoftmaxBackward0"}
"""A frozen head has these under autocast, which the check turns off."""
_MIN_GPU_BATCH = 8
"""The check computes in 32 bits, and must fit on a GPU that the plain loop fills with 16. So it takes four samples
only from a batch of twice as many."""
_SHORT_PART = 3
"""Where memory is scarce, the samples come from the shortest third."""


class SkipRequest(NamedTuple):
    """A batch that would skip.

    Args:
        batch, rows: the batch, and its samples or why they cannot be told apart.
        path: with the parts that the options allow.
        split_sides: the padding that is trimmed, or None unless it is split. Splitting shows that its samples are
            independent.
        batch_number: for warnings.
        saving: surrounds the forwards of a check, to save memory.
        together: surrounds each phase of a check under FSDP, and raises on all ranks if it has raised on one.
    """

    batch: Any
    rows: Rows | Refusal
    path: FastPath
    split_sides: Sequence[Side] | None
    batch_number: int
    saving: Callable[[], AbstractContextManager[Any]] = nullcontext
    together: Callable[[], AbstractContextManager[Any]] = nullcontext

    @property
    def allowed(self) -> set[Feature]:
        """The parts that the options allow and that have not failed."""
        return self.path.verdict.allowed(self.path.parts)

    def sharing_rows(self) -> list[int]:
        """Return two rows with a common prefix, if the batch has enough to share; otherwise none."""
        return Padding(self.batch, self.path.padding_ids).sharing_rows() if PREFIXES in self.allowed else []


class _NotFinite(Mismatch):
    """A trial's loss or gradient is not finite, although the reference's is."""


class _Run(NamedTuple):
    """One forward and backward of the checked samples."""

    loss: float
    outputs: Mapping[str, Any]
    gradient: Projection
    operators: set[str]
    work: int
    tolerance: float
    workload: GpuWorkload | None


class Skipper(Checker):
    """Runs the checks for skipping."""

    def is_due(self, request: SkipRequest) -> bool:
        """Whether the batch needs a check."""
        verdict = request.path.verdict
        if verdict.checks.is_due:
            return True
        if verdict.refusal:
            return False
        return PREFIXES not in verdict.confirmed and bool(request.sharing_rows())

    def plan(self, request: SkipRequest) -> FastPath | Refusal:
        """Count the batch, and return how it skips or why it does not."""
        verdict = request.path.verdict
        verdict.checks.count_batch()
        unconfirmed = GUESSES - verdict.confirmed
        if request.path.is_bounded and not FastAttention.added_operators <= verdict.added:
            # Memory is measured anew for other parts, which a kernel that has had nothing to do should not cause.
            unconfirmed |= {FastAttention.feature}
        return verdict.refusal or replace(request.path, parts=request.allowed - unconfirmed)

    def check(self, request: SkipRequest) -> None:
        """Compare a few samples with and without skipping, and write the outcome into the verdict."""
        verdict = request.path.verdict
        passed_at = verdict.checks.passed_at
        guesses_in_use = verdict.allowed(verdict.confirmed)
        try:
            with self._probing(is_sharded=bool(request.path.sharded)) as probe:
                self._compare(probe, request)
        except Exception as error:
            verdict.refuse(refusal_for(error, "the loss", " in the check for skipping"))
            if is_own_fault(error):
                raise
        else:
            verdict.accept(request.batch_number)

        if passed_at is None:
            return
        if verdict.refusal and verdict.checks.passed_at is None:
            _warn_of_withdrawal("skipping tokens", passed_at, request.batch_number, verdict.refusal.text)
        for guess in sorted(guesses_in_use):
            if guess in verdict.refused and verdict.refused[guess].code is Code.DIFFERENT_RESULT:
                _warn_of_withdrawal(f"skipping with {guess}", passed_at, request.batch_number, "it changes the result")

    def _compare(self, probe: Probe, request: SkipRequest) -> None:
        """Raise `Refused` unless skipping gives the same result, and gains enough."""
        verdict = request.path.verdict
        sharing = request.sharing_rows()
        parts = request.allowed if sharing else request.allowed - {PREFIXES}
        samples = _checked_samples(request, sharing)

        plain = self._run(probe, samples, request, None)
        with request.together():
            work_of_batch = plain.work * elements_of(request.batch) / max(1, elements_of(samples))
            if not cost.is_large(work_of_batch, 1):
                raise Refused(Code.TOO_SMALL, "the model and the batch are too small to gain from skipping")
            norm = norm_of(plain.gradient)
            require_gradient(norm, has_passed_before=bool(verdict.first_norm))
        verdict.note_reference(norm, plain.loss, plain.workload)

        path, skipped = self._first_match(probe, samples, request, plain, parts)
        shows_padding = Padding(request.batch, path.padding_ids).real_share() < 1
        _note_match(path, plain, skipped, has_tried_prefixes=bool(sharing), shows_padding=shows_padding)
        with request.together():
            products = path.ledger.products
            # Narrowed samples have less padding than their batch, so any padding in them is enough.
            is_narrowed = request.split_sides is not None or path.is_on_gpu
            skips_enough = products.computed - products.repeated < _MAX_COMPUTED * products.total
            if not skips_enough and not (is_narrowed and path.ledger.has_padding):
                raise Refused(Code.TOO_LITTLE_TO_SKIP, "too few tokens can be skipped", scope=Scope.UNTIL_RETRY)

    def _first_match(
        self, probe: Probe, samples: Any, request: SkipRequest, plain: _Run, parts: Collection[Feature]
    ) -> tuple[FastPath, _Run]:
        """Try with all parts, and then without the kernels and guesses that may be at fault."""
        path = replace(request.path, parts=parts, is_trial=True)
        try:
            skipped = self._run(probe, samples, request, path)
            reference = plain._replace(tolerance=self._tolerance_for(probe, samples, request, plain, skipped))
            with request.together():
                _require_same(probe, reference, skipped, path, samples)
            return path, skipped
        except Exception as error:
            if path.ledger.calls_compiled:
                path.refuse_compiled()
                raise
            may_be_due_to_outliers = _may_be_due_to_outliers(error, path)
            named = refused_feature(error)
            optional = GUESSES | {kernel.feature for kernel in KERNELS}
            suspects = {named} if named in optional else optional & path.ledger.used
            if is_own_fault(error) or not (suspects or may_be_due_to_outliers):
                raise
            refusal = refusal_for(error, "the loss")
        probe.state.restore()
        if may_be_due_to_outliers:
            in_range = request._replace(path=replace(request.path, fills_in_range=True))
            return self._first_match(probe, samples, in_range, plain, parts)
        match = self._first_match(probe, samples, request, plain, {*parts} - suspects)
        path.verdict.refuse_parts(refusal.of(suspect) for suspect in sorted(suspects))  # only now is it their fault
        return match

    def _tolerance_for(self, probe: Probe, samples: Any, request: SkipRequest, plain: _Run, skipped: _Run) -> float:
        """Return the usual one, or more if the gradients differ a little and other rounding moves the reference too."""
        first_norm = request.path.verdict.first_norm
        error = probe.gradient_error(plain.gradient, skipped.gradient, first_norm)
        if request.path.sharded or not plain.tolerance < error <= MAX_ROUNDING:  # FSDP's ranks must run equally often
            return plain.tolerance

        def error_under(context: AbstractContextManager[Any]) -> float:
            with context:
                again = self._run(probe, samples, request, None)
            return probe.gradient_error(plain.gradient, again.gradient, first_norm)

        if error_under(nullcontext()) > plain.tolerance:  # the loss is random, which must not pass for rounding
            return plain.tolerance
        is_rounding = any(error <= ROUNDING_MARGIN * error_under(OtherRounding(sign)) for sign in (1, -1))
        return error if is_rounding else plain.tolerance

    def _run(self, probe: Probe, samples: Any, request: SkipRequest, path: FastPath | None) -> _Run:
        """Run a forward and a backward, with ``path`` or else as they are written."""
        batch = move(samples, self._device.device, copy=True)

        def call_loss() -> tuple[Tensor, Mapping[str, Any]]:
            with request.saving(), nullcontext() if path is None else path.forward(batch):
                loss, _, outputs = split_result(delegate(self._loss, self._model, batch))
            return loss, outputs

        with request.together():
            probed = probe.forward(call_loss)
            if path is not None:
                path.before_backward(probed.graph)
            backward = probe.backward_of(probed)
        workload = _workload_of(probed, batch) if request.path.is_on_gpu else None
        with request.together():
            gradient = backward(probed.loss)
            if path is not None:
                path.ledger.alarms.read()
                if not math.isfinite(probed.loss.item() + norm_of(gradient)):
                    text = "the values that stand in for skipped tokens make the loss or its gradient infinite or NaN"
                    raise _NotFinite(Code.DIFFERENT_RESULT, text, TOKENS)
                path.ledger.verify()
        return _Run(
            probed.loss.item(),
            without_caches(probed.extra),
            gradient,
            operators_of(probed.graph),
            cost.work_of(probed.sandbox.counts),
            probe.tolerance,
            workload,
        )


def _may_be_due_to_outliers(error: Exception, path: FastPath) -> bool:
    """Whether a trial has failed in the way that it does for values outside a function's domain."""
    if path.fills_in_range or path.sharded or not path.ledger.has_padding:  # FSDP's ranks must run equally often
        return False
    return isinstance(error, _NotFinite) or not isinstance(error, Refused)


def _require_same(probe: Probe, plain: _Run, skipped: _Run, path: FastPath, samples: Any) -> None:
    """Raise `Mismatch` if skipping has changed the result, although no gradient has reached a skipped token."""
    verdict = path.verdict
    scale = max(abs(plain.loss), verdict.first_loss / FLOOR, _SMALL_LOSS)
    has_same_loss = abs(skipped.loss - plain.loss) <= plain.tolerance * scale
    has_same_gradient = probe.is_same_gradient(plain.gradient, skipped.gradient, plain.tolerance, verdict.first_norm)
    if not (has_same_loss and has_same_gradient):
        text = "the loss depends on the padding, or draws random numbers"
        raise Mismatch(Code.DIFFERENT_RESULT, text, TOKENS, Scope.FOREVER)

    sides = [] if needs_padding(plain.outputs) else find_sides(samples, path.padding_ids)
    paddings = [side.padding(fields_of(samples)) for side in sides]
    tolerance = 2 * plain.tolerance  # an output is not averaged as a loss is
    for name, output in plain.outputs.items():
        with_skipping = _at_real_tokens(skipped.outputs.get(name), paddings)
        if not is_same_output(with_skipping, _at_real_tokens(output, paddings), tolerance):
            raise Mismatch(Code.OUTPUT, f"the output {name!r} depends on the padding", TOKENS, Scope.FOREVER)


def _note_match(path: FastPath, plain: _Run, skipped: _Run, *, has_tried_prefixes: bool, shows_padding: bool) -> None:
    """Tell the verdict which parts are worth using, what they save, and which nodes they add."""
    verdict, used, products = path.verdict, path.ledger.used, path.ledger.products
    if has_tried_prefixes and PREFIXES not in {*used, *verdict.confirmed, *verdict.refused}:
        # Otherwise each batch with common prefixes would cause another check.
        verdict.refuse_parts([Refusal(Code.TOO_LITTLE_TO_SKIP, "the checked samples share none", PREFIXES)])
    if products.repeated > _MAX_REPEATED * products.total:
        verdict.refuse_parts([Refusal(Code.TOO_LITTLE_TO_SKIP, "all tokens are needed later", SELECTION)])

    # The cost model takes padding that the loss makes for real tokens, so skipping it must make those cheaper.
    at_known_padding = products.at_padding if shows_padding else 0
    per_token = (products.computed - products.repeated) / max(1, products.total - at_known_padding)
    if DROPOUT in used:
        per_token *= _WITH_DROPOUT
    added = (skipped.operators - plain.operators) | _ALWAYS_ADDED
    if CHUNKS in used:
        added |= _ADDED_BY_CHUNKS
    verdict.note_match(used, per_token, plain.operators, added)


def _workload_of(probed: Probed[Any], batch: Any) -> GpuWorkload:
    """Describe a forward for the GPU's cost model. Its backward must not have run yet, which frees the activations."""
    counts = probed.sandbox.counts
    elements = max(1, elements_of(batch))
    return GpuWorkload(
        products=counts.product_flops / elements,
        written=counts.bytes_written / elements,
        saved=probed.graph.activation_bytes() / elements,
        launches=counts.launches,
        operators=counts.operators,
        is_half=probed.sandbox.has_rounded,
    )


def _checked_samples(request: SkipRequest, sharing: list[int]) -> Any:
    """Return a batch of a few samples. They have several lengths, in no order, which a model that sorts would need.

    The rows in ``sharing`` have a common prefix, and are among them.
    """
    rows, path = request.rows, request.path
    is_split = request.split_sides is not None
    if isinstance(rows, Refusal):
        return request.batch
    # Two samples are enough if they are known to be independent, and their lengths are known before the loss runs.
    is_pair_enough = is_split and any(field.dim() > 1 for field in fields_of(request.batch).values())
    count = 2 if is_pair_enough or (path.is_on_gpu and rows.size < _MIN_GPU_BATCH) else 4
    if rows.size <= count:
        return request.batch

    longer = 0.25 if path.is_bounded else 0.5
    quantiles = [longer, 0.0] if is_split else [0.6, 0.0, 1.0, 0.3]
    is_memory_scarce = path.is_on_gpu or (path.is_bounded and bool(path.sharded))
    if is_memory_scarce:
        quantiles = [quantile / _SHORT_PART for quantile in quantiles]
    sides = find_sides(request.batch, path.padding_ids) if request.split_sides is None else request.split_sides
    order = shortest_first(rows, sides)
    chosen = at_quantiles(order, quantiles)
    rows_are_samples = rows.is_aligned and all(row < rows.size for row in sharing)
    if sharing and rows_are_samples:
        chosen = [*sharing, *reversed(chosen)]
    chosen = list(dict.fromkeys([*chosen, *order]))[:count]  # in a small batch several quantiles are one sample
    return narrowed(rows, chosen, sides).batch if is_split or is_memory_scarce else rows.select(chosen)


def _at_real_tokens(output: Any, paddings: Sequence[Tensor]) -> Any:
    """Zero the padding of the tensors that have features for each token, such as logits."""

    def zeroed(value: Any) -> Any:
        if not (isinstance(value, Tensor) and value.is_floating_point() and value.dim() == 3):
            return value
        fitting = [padding for padding in paddings if padding.shape == value.shape[:2]]
        if len(fitting) != 1:  # it is not known which tokens are its own, so all must agree
            return value
        return value.masked_fill(fitting[0][..., None].to(value.device), 0)

    return map_tensors(output, zeroed, opens=lambda _: True)


def _warn_of_withdrawal(what: str, passed_at: int, batch_number: int, reason: str) -> None:
    warn(
        f"{what} passed its check at batch {passed_at} but fails at batch {batch_number}, counting from 0, because "
        f"{reason}. Results since batch {passed_at} may differ from the plain loop's. To compute all tokens from the "
        "start, pass skip=False.",
        ScheduleWarning,
    )
