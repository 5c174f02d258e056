"""The sampled gradient check, which decides whether batches may be split and trimmed. It fails closed.

It makes three comparisons, of which the first two include the loss's terms and its other outputs:

1. The gradient of three samples against the weighted gradients of two trimmed microbatches of them.
2. The loss of the whole batch against the weighted losses of its real microbatches, in forwards alone.
3. If anything is trimmed, the gradient of a sample that is mostly padding against that of the same sample trimmed.

If a budget leaves room for only a part of the batch, the second comparison takes that part, and then compares two
partitions of the whole batch with each other.

What the loss is a mean over is not known, so every weighting is tried, and those that match in both are kept. For
example, take three texts with 5, 9 and 20 labels, padded to shape (3, 22). The microbatches have the shapes (1, 5) and
(2, 20). Weighing by samples gives them the shares 1/3 and 2/3, and weighing by labels 5/34 and 29/34. Only the latter
reproduces the gradient of a mean over tokens.

A difference above the tolerance still passes if other rounding moves the unsplit result about as far.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from typing import Any, NamedTuple, NoReturn

import numpy
from torch import Tensor, nn

from wavelet._utils.blame import delegate
from wavelet.devices import move
from wavelet.devices.device import Device, RandomState
from wavelet.exchange.counts import SAMPLES
from wavelet.waves.batch.cost import Cost, elements_of
from wavelet.waves.batch.padding import IGNORED, Side, needed_widths
from wavelet.waves.batch.rows import Rows
from wavelet.waves.checks.arrangements import Arrangements, reordering_of_samples, strides_over_padding
from wavelet.waves.checks.history import operators_of
from wavelet.waves.checks.more_padding import LEAST_GRADIENT, fully_trimmed, with_more_padding
from wavelet.waves.checks.probe import FLOOR, GRADIENT, LOSS, OUTPUTS, RANDOM_DATA, Probe, Probed, require_gradient
from wavelet.waves.checks.projection import Projection, norm_of
from wavelet.waves.checks.rounding import MeasuredRounding, largest_difference, within
from wavelet.waves.checks.sampling import narrowed, shortest_first, shortest_with_labels
from wavelet.waves.checks.sandbox import DroppedActivations, refusing_replays
from wavelet.waves.faults import is_due_to_the_loss
from wavelet.waves.graph import Graph
from wavelet.waves.loss import num_targets, split_result
from wavelet.waves.microbatches.coefficients import DIFFERENT_DIVISORS, matching_forms, require_same_terms, updated_form
from wavelet.waves.microbatches.leaks import READS_PADDING, Leaks
from wavelet.waves.microbatches.merging import MergeRules, learn_merge_rules
from wavelet.waves.microbatches.microbatch import Microbatch, Result
from wavelet.waves.microbatches.selecting import kept_share, make_microbatch
from wavelet.waves.microbatches.terms import Terms, read_terms, term_gradients
from wavelet.waves.microbatches.verdict import Evidence
from wavelet.waves.microbatches.weighting import SUM, all_shares, known_shares
from wavelet.waves.outputs import without_caches
from wavelet.waves.refusal import Code, Mismatch, Refused, Scope
from wavelet.waves.weight_gradients import find_weight_gradients

_WIDE_ENOUGH = 32
"""Microbatches are trimmed no further than the checked ones were, since a model may need some columns. This many are
taken to be enough for any."""
_ZERO = 1e-6
"""A gradient or a loss below this size is only rounding."""
_FAINT = 1e-3
"""The part of the gradient below which comparing values says little about a term."""
_MAX_TERMS = 8
"""How many terms get a backward each, to see whether one is faint."""
_COUPLED = 100
"""How many times the tolerance an error that is no rounding must be to rule out any later match but by luck."""
_MIN_REMOVED = 0.02
"""Trimming must remove this share of the tokens to show how much of the work follows them."""
_NEARLY_ALL = 0.9
"""Layers that run once for each sample, such as a classifier, are no work on tokens."""
_MIN_REPEATED, _REPEATED_PART = 4, 4
"""A repeat compares the losses of a quarter of the batch, but of at least four samples."""


class CheckLimit(NamedTuple):
    """The bytes that a budget leaves to a check, and a context in which a forward keeps few activations."""

    bytes: int
    recomputing: Callable[[], AbstractContextManager[Any]]


class _Run(NamedTuple):
    """One call of the loss function.

    Args:
        result: what it has returned.
        per_sample: its terms, read as those of a loss that loops over its samples.
        arrangements, flops: of its operators.
        has_drawn: whether it has advanced torch's random state.
        gradient, reads_padding, has_faint_term: what its backward has shown, if it had one.
    """

    result: Result
    per_sample: Terms
    arrangements: Arrangements
    flops: int
    has_drawn: bool
    gradient: Projection
    reads_padding: bool = False
    has_faint_term: bool = False


class _Error(NamedTuple):
    """How far the weighted microbatches are from the whole batch.

    Args:
        overall, worst: the relative error of everything together, and the larger of that and any one parameter's.
        parameter: the name of the one that differs although the gradient as a whole does not; otherwise empty.
    """

    overall: float
    worst: float
    parameter: str = ""


Grouper = Callable[[Rows, Evidence, bool], list[list[int]]]
"""Returns the samples of each microbatch, given whether the check is a repeat."""


class Check:
    """The comparisons of one check. Each raises `Refused` if it fails.

    A comparison that is tried again in another way uses the same samples, so that it cannot pass by their luck.

    Args:
        model, loss, device: the engine's.
        probe: runs the loss.
        padding_ids: the token ids that may mean padding.
        needs_outputs: whether an output that cannot be merged fails the check.
        limit: what the check may take, under a budget.
        is_repeat: whether the losses of a part of the batch, in two microbatches, are enough.

    Attributes:
        operators: the kinds of autograd node whose backward it has run, and the kinds of `Arrangements`.
    """

    def __init__(
        self,
        model: nn.Module,
        loss: Callable[[nn.Module, Any], Any],
        device: Device,
        probe: Probe,
        padding_ids: Sequence[int],
        *,
        needs_outputs: bool,
        limit: CheckLimit | None,
        is_repeat: bool,
    ) -> None:
        self._model = model
        self._loss = loss
        self._device = device
        self._probe = probe
        self._padding_ids = padding_ids
        self._needs_outputs = needs_outputs
        self._limit = limit
        self._is_repeat = is_repeat
        self._dropped = DroppedActivations(model)
        self._freezes = False
        self._cost: Cost | None = None
        self._gradient_samples: list[int] = []
        self._loss_samples: tuple[Rows, list[list[int]]] | None = None
        self.operators: set[str] = set()

    def measure(self, rows: Rows, sides: Sequence[Side]) -> Cost:
        """Count the work in a forward of the two shortest samples."""
        shortest = narrowed(rows, shortest_first(rows, sides)[:2], sides)
        saved_before = self._dropped.bytes
        probed = self._forward(_whole(shortest), self._dropped)
        return probed.cost(elements_of(shortest.batch), self._dropped.bytes - saved_before)

    def compare_gradients(self, rows: Rows, evidence: Evidence, *, can_repeat: bool) -> Evidence:
        """Return ``evidence`` with the weightings under which a few samples have the same gradient split and unsplit.

        ``can_repeat`` says whether a batch can still be repeated when its backward shows that the loss reads padding.
        """
        self._cost = evidence.cost
        self._gradient_samples = self._gradient_samples or self._order_samples(rows, evidence)
        sides, min_rows = evidence.sides, evidence.min_rows
        # The microbatches differ in size, or weighing by samples could not be told from weighing them equally.
        chosen = self._gradient_samples[: 2 * min_rows + 1]
        few = narrowed(rows, chosen, sides)
        positions = list(map(sorted(chosen).index, chosen))
        groups = sorted(positions[:min_rows]), sorted(positions[min_rows:])
        microbatches = [make_microbatch(few, group, sides, self._padding_ids) for group in groups]

        whole = self._run_with_backward(_whole(few), sides)
        norm = norm_of(whole.gradient)
        require_gradient(norm, has_passed_before=bool(evidence.weightings))
        if whole.reads_padding:
            raise Mismatch(Code.READS_PADDING, READS_PADDING)
        if whole.has_faint_term and sides and not can_repeat:
            raise Mismatch(Code.READS_PADDING, "a term of the loss that is zero for now might depend on the padding")
        parts = [self._run_with_backward(microbatch, None) for microbatch in microbatches]

        comparison = self._probe.compare(whole.gradient, [part.gradient for part in parts], evidence.first_norm)
        names = {id(parameter): name for name, parameter in self._model.named_parameters()}

        def error_of(shares: Sequence[float]) -> _Error:
            overall, of_parameter, parameter_id = comparison.errors(shares)
            name = names.get(parameter_id, "") if overall <= self._probe.tolerance else ""
            return _Error(overall, max(overall, of_parameter), name)

        evidence = replace(
            evidence,
            cost=self._cost,
            sides=_no_narrower_than(microbatches, sides),
            first_norm=evidence.first_norm or norm,
            has_faint_term=whole.has_faint_term,
        )
        evidence = self._keep_matching(evidence, GRADIENT, error_of, whole, parts)
        _require_no_lucky_match(whole, parts)
        self._compare_with_more_padding(rows if self._limit is None else few, evidence, norm)
        return evidence

    def _compare_with_more_padding(self, rows: Rows, evidence: Evidence, norm: float) -> None:
        """Raise if trimming changes the gradient of a sample that is mostly padding; ``norm`` is that of real ones."""
        if not evidence.sides:
            return
        few = shortest_with_labels(rows, evidence.sides, evidence.min_rows)
        for padded in with_more_padding(rows, few, evidence.sides, may_widen=self._limit is None):
            runs = self._run_untrimmed_and_trimmed(padded, evidence.sides, norm)
            if runs is None:
                continue
            untrimmed, trimmed = runs
            error = self._probe.gradient_error(untrimmed.gradient, trimmed.gradient)
            rounding = self._rounding_of(untrimmed, replace(evidence, first_norm=0.0))
            if error > rounding.tolerance_in_check(GRADIENT, self._probe.tolerance, within(error)):
                text = f"the gradient of a sample changes by {error:.2g} of its size with the amount of its padding"
                raise Mismatch(Code.READS_PADDING, text)
            return

    def _run_untrimmed_and_trimmed(self, padded: Rows, sides: Sequence[Side], norm: float) -> tuple[_Run, _Run] | None:
        """Return None if these made-up samples do not suit the loss. They teach the check nothing else."""
        known = set(self.operators), self._cost, self._freezes
        try:
            untrimmed = self._run_with_backward(_whole(padded), sides)
            # Real samples have passed that test, so a field of these, such as an index, points at the new padding.
            if untrimmed.reads_padding or not LEAST_GRADIENT * norm < norm_of(untrimmed.gradient) < math.inf:
                return None
            trimmed = make_microbatch(padded, list(range(padded.size)), fully_trimmed(sides), self._padding_ids)
            return untrimmed, self._run_with_backward(trimmed, None)
        except Exception as error:
            if not (isinstance(error, Refused) or is_due_to_the_loss(error)):
                raise
            self._probe.state.restore()
            return None
        finally:
            self.operators, self._cost, self._freezes = known

    def compare_losses(self, rows: Rows, evidence: Evidence, group: Grouper) -> Evidence:
        """Keep the weightings under which the whole batch, or as much of it as fits, has the same loss when split."""
        evidence = replace(evidence, sizes=sorted({*evidence.sizes, rows.size}))
        all_rows = rows
        if self._loss_samples is None:
            size = self._num_compared(rows, evidence)
            if size < 2 * evidence.min_rows:
                return evidence
            if size < rows.size:  # of all lengths, and with the longest
                order = shortest_first(rows, evidence.sides)[::-1]
                rows = rows.subset(sorted(order[index * rows.size // size] for index in range(size)))
            self._loss_samples = rows, group(rows, evidence, self._is_repeat)
        rows, groups = self._loss_samples
        if min(map(len, groups)) < evidence.min_rows:  # an earlier try has allowed smaller microbatches
            groups = group(rows, evidence, self._is_repeat)
        microbatches = [make_microbatch(rows, indexes, evidence.sides, self._padding_ids) for indexes in groups]

        whole, *parts = (self._forward(batch, self._dropped).extra for batch in (_whole(rows), *microbatches))
        if (removed := 1 - kept_share(microbatches, evidence.sides)) >= _MIN_REMOVED:
            evidence = replace(evidence, trimmed_work=_trimmed_work(whole, parts, removed))
        whole_loss = float(whole.result.loss)
        losses = [float(part.result.loss) for part in parts]
        floor = max(evidence.first_loss / FLOOR, 1e-30)  # it is divided by

        def error_of(shares: Sequence[float]) -> _Error:
            weighted = [share * loss for share, loss in zip(shares, losses, strict=True) if share]
            error = abs(sum(weighted) - whole_loss) / max(sum(map(abs, weighted)), floor)
            return _Error(error, error)

        evidence = replace(evidence, first_loss=evidence.first_loss or abs(whole_loss))
        evidence = self._keep_matching(evidence, LOSS, error_of, whole, parts)
        if rows.size < all_rows.size and not self._is_repeat:
            self._compare_partitions(all_rows, evidence, max_size=rows.size)
        return evidence

    def _compare_partitions(self, rows: Rows, evidence: Evidence, *, max_size: int) -> None:
        """Raise unless a batch that does not fit has the same loss with its neighbours together and apart.

        The samples that were compared may all come from different groups, such as dialogues, and so look independent.
        """
        count = min(math.ceil(rows.size / max_size), rows.size // evidence.min_rows)
        together = [group.tolist() for group in numpy.array_split(numpy.arange(rows.size), count)]
        apart = [list(range(first, rows.size, count)) for first in range(count)]
        first = self._weighted_losses(rows, evidence, together)

        def error_with(groups: Sequence[list[int]]) -> float:
            second = self._weighted_losses(rows, evidence, groups)
            errors = []
            for name in evidence.weightings:
                if name in first and name in second:
                    size = max(sum(map(abs, first[name])), evidence.first_loss / FLOOR, _ZERO)
                    errors.append(abs(sum(first[name]) - sum(second[name])) / size)
            return min(errors, default=0.0)

        error = error_with(apart)
        rounding = self._probe.rounding_of(lambda: {LOSS: error_with(together)})
        if error > rounding.tolerance_in_check(LOSS, self._probe.tolerance, within(error)):
            text = f"the loss changes by {error:.2g} of its size with the samples that share a microbatch"
            raise Mismatch(Code.COUPLES_SAMPLES, text)

    def _weighted_losses(self, rows: Rows, evidence: Evidence, groups: Sequence[list[int]]) -> dict[str, list[float]]:
        """Return, for each weighting, what the microbatches of these samples add to the batch's loss."""
        results = []
        for group in groups:
            microbatch = make_microbatch(rows, group, evidence.sides, self._padding_ids)
            run = self._forward(microbatch, self._dropped).extra
            terms = run.per_sample if evidence.form and evidence.form.per_sample else run.result.terms
            results.append(run.result._replace(outputs={}, terms=terms))  # all outputs together may not fit
        return {
            name: [share * float(result.loss) for share, result in zip(shares, results, strict=True) if share]
            for name, shares in all_shares(results).items()
        }

    def _num_compared(self, rows: Rows, evidence: Evidence) -> int:
        """Return how many samples the comparison of losses takes."""
        size = rows.size
        if self._is_repeat:
            size = min(size, max(_MIN_REPEATED, rows.size // _REPEATED_PART))
        if self._limit is not None and evidence.cost is not None:
            needed = evidence.cost.inference_bytes(elements_of(rows.batch))
            size = min(size, int(rows.size * self._limit.bytes / max(1, needed)))
            if size >= 2 * evidence.min_rows:
                needed = self._cost_at_full_width(rows, evidence).inference_bytes(elements_of(rows.batch))
                size = min(size, int(rows.size * self._limit.bytes / max(1, needed)))
        return size

    def _cost_at_full_width(self, rows: Rows, evidence: Evidence) -> Cost:
        """The cost was measured on the shortest samples, but attention's scores grow with the square of the width."""
        assert evidence.cost is not None
        longest = rows.subset(shortest_first(rows, evidence.sides)[-evidence.min_rows :])
        counts = self._forward(_whole(longest), self._dropped).sandbox.counts
        return evidence.cost._replace(largest=counts.largest / max(1, elements_of(longest.batch)))

    def _keep_matching(
        self,
        evidence: Evidence,
        quantity: str,
        error_of: Callable[[Sequence[float]], _Error],
        whole_run: _Run,
        part_runs: list[_Run],
    ) -> Evidence:
        """Keep the weightings under which the terms, the ``quantity`` and the outputs of the parts add up."""
        was_per_sample = bool(evidence.weightings and evidence.form and evidence.form.per_sample)
        per_sample = _loops_over_samples(whole_run, part_runs) or was_per_sample
        whole, *parts = (
            run.result._replace(terms=run.per_sample) if per_sample else run.result for run in (whole_run, *part_runs)
        )
        assert whole.terms is not None
        if not all(math.isfinite(term.coefficient) for term in whole.terms.terms):
            text = "the checked samples have no targets for a term of the loss"
            raise Refused(Code.NO_TARGETS, text, scope=Scope.UNTIL_RETRY)
        require_same_terms(whole.terms, [part.terms for part in parts if part.terms], is_trimmed=bool(evidence.sides))

        shares = all_shares(parts)
        forms = matching_forms(whole, parts)
        candidates = [name for name in evidence.weightings or shares if name in forms]
        if not candidates:
            raise Mismatch(Code.TERMS, DIFFERENT_DIVISORS)
        errors = {name: error_of(shares[name]) for name in candidates}
        errors = {name: error for name, error in errors.items() if math.isfinite(error.worst)}
        largest_loss = max(abs(float(result.loss)) for result in (whole, *parts))
        size = min(largest_loss, norm_of(whole_run.gradient) or largest_loss)
        best = min(errors.values(), key=lambda error: error.worst, default=_Error(0.0, math.inf))
        rounding = self._rounding_of(whole_run, evidence)
        tolerance = self._probe.tolerance
        if size >= _ZERO:
            tolerance = rounding.tolerance_in_check(quantity, tolerance, within(best.worst))
        if best.worst > tolerance:
            if whole_run.has_drawn and not rounding.is_repeatable(quantity, tolerance):
                raise Refused(*RANDOM_DATA)
            self._refuse(best, quantity if errors else LOSS, size, is_trimmed=bool(evidence.sides))

        weightings = _best_weightings(errors, tolerance)
        outputs = self._merge_rules(evidence, whole, parts, rounding)
        form = updated_form(evidence.form, forms[weightings[0]]._replace(per_sample=per_sample))
        return replace(evidence, weightings=weightings, form=form, outputs=outputs, freezes=self._freezes)

    def _rounding_of(self, run: _Run, evidence: Evidence) -> MeasuredRounding:
        """Measure rounding by repeating a run, with its backward if it had one."""

        def repeat() -> dict[str, float]:
            microbatch = run.result.microbatch
            if run.gradient:
                again = self._run_with_backward(microbatch, None)
            else:
                again = self._forward(microbatch, self._dropped).extra
            loss = float(run.result.loss)
            return {
                GRADIENT: self._probe.gradient_error(run.gradient, again.gradient, evidence.first_norm),
                LOSS: abs(float(again.result.loss) - loss) / max(abs(loss), evidence.first_loss / FLOOR, _ZERO),
                OUTPUTS: largest_difference(again.result.outputs, run.result.outputs),
            }

        return self._probe.rounding_of(repeat)

    def _refuse(self, best: _Error, quantity: str, size: float, *, is_trimmed: bool) -> NoReturn:
        """Say why even the ``best`` weighting fails; ``size`` is that of the values that were compared."""
        if size < _ZERO:  # both sides are rounding errors
            text = "the gradient or loss of the checked samples is zero"
            raise Refused(Code.ZERO_GRADIENT, text, scope=Scope.UNTIL_RETRY)
        if best.parameter:
            text = f"the gradient of {best.parameter!r} in microbatches differs from the whole batch's"
        else:
            text = f"the {quantity} of microbatches differs from the whole batch's by {best.worst:.2g} of its size"
        if _COUPLED * self._probe.tolerance < best.worst < math.inf and not is_trimmed:
            text += " (the loss may couple samples, as a contrastive one does)"
            raise Mismatch(Code.COUPLES_SAMPLES, text, scope=Scope.FOREVER)
        raise Mismatch(Code.DIFFERENT_RESULT, text)

    def _merge_rules(
        self, evidence: Evidence, whole: Result, parts: Sequence[Result], rounding: MeasuredRounding
    ) -> MergeRules | None:
        """Return how the outputs merge. A user who asks for microbatches may get them without, but never trimmed."""

        def can_merge(tolerance: float) -> bool:
            try:
                learn_merge_rules(whole.outputs, parts, evidence.outputs, tolerance)
            except Refused:
                return False
            return True

        tolerance = 2 * self._probe.output_tolerance  # an output is not averaged as a loss is
        with suppress(Refused):
            return learn_merge_rules(whole.outputs, parts, evidence.outputs, tolerance)
        try:
            tolerance = rounding.tolerance_in_check(OUTPUTS, tolerance, can_merge)
            return learn_merge_rules(whole.outputs, parts, evidence.outputs, tolerance)
        except Refused as error:
            if self._needs_outputs or evidence.sides:
                raise Mismatch(*error.refusal) from None
            return None

    def _order_samples(self, rows: Rows, evidence: Evidence) -> list[int]:
        """Order the samples for the comparison of gradients, which takes the first few."""
        order = shortest_first(rows, evidence.sides)
        shares = known_shares([make_microbatch(rows, [index], (), self._padding_ids) for index in order])
        of_labels = [share for name, share in shares.items() if str(IGNORED) in name] or [shares[SAMPLES]]
        labelled = [index for index, share in zip(order, numpy.min(of_labels, axis=0), strict=True) if share] or order
        shortest, median = labelled[0], labelled[len(labelled) // 2]

        if self._limit is not None and not evidence.weightings:  # only short samples are sure to fit
            preferred = [shortest, labelled[len(labelled) // 4], labelled[len(labelled) // 8]]
        else:  # the sample on which the weightings disagree most tells them apart best
            candidates = {*(evidence.weightings or shares), SAMPLES} - {SUM}
            table = numpy.array([share for name, share in shares.items() if name in candidates])
            preferred = [shortest, median, order[int(numpy.ptp(table, axis=0).argmax())]]
        return list(dict.fromkeys([*preferred, *order]))

    def _forward(self, microbatch: Microbatch, saving_memory: AbstractContextManager[Any]) -> Probed[_Run]:
        """Call the loss function, and read its terms."""

        def call_loss() -> tuple[Tensor, tuple[float | None, Mapping[str, Any]]]:
            with saving_memory, self._probe.state.tracing_once(), refusing_replays():
                batch = move(microbatch.batch, self._device.device, copy=True)  # the loss may write to its batch
                loss, weight, outputs = split_result(delegate(self._loss, self._model, batch))
            return loss, (weight, outputs)

        random_state = RandomState(self._device)
        probed = self._probe.forward(call_loss)
        if RandomState().others != random_state.others:
            raise Refused(Code.RANDOM_NUMBERS, "the loss draws random numbers from Python or NumPy")
        loss, graph = probed.loss, probed.graph
        terms = read_terms(loss, graph)
        if terms.nonlinear:
            text = f"the loss is not linear in its sums and means, since it applies {terms.nonlinear} to them"
            raise Refused(Code.TERMS, text)
        self._freezes |= probed.sandbox.freezes

        weight, outputs = probed.extra
        reported = num_targets(loss) if weight is None else weight
        result = Result(microbatch, loss.detach(), reported, without_caches(outputs), terms)
        flops = probed.sandbox.counts.product_flops + probed.sandbox.counts.other_flops
        per_sample = read_terms(loss, graph, per_sample=True)
        has_drawn = not random_state.is_current()
        run = _Run(result, per_sample, probed.sandbox.arrangements, flops, has_drawn, gradient={})
        return Probed(loss, run, graph, probed.sandbox)

    def _run_with_backward(self, microbatch: Microbatch, sides: Sequence[Side] | None) -> _Run:
        """Run a forward and its backward. Given ``sides``, also look at their padding and at each term."""
        recomputing = self._recomputation_for(microbatch)
        probed = self._forward(microbatch, nullcontext() if recomputing is None else recomputing())
        run = probed.extra
        self.operators |= operators_of(probed.graph) | run.arrangements.kinds
        leaks = Leaks()
        leaks.watch(probed.graph, microbatch.batch, sides or ())
        if self._cost and recomputing is None:  # our own recomputation would look like an obstacle
            graph = self._probe.trained_graph(probed)
            self._cost = self._cost._replace(temporaries=_temporaries(graph), is_serial=graph.obstacle() is not None)

        backward = self._probe.backward_of(probed)
        random_state = RandomState(self._device)
        starts = [] if sides is None else term_gradients(probed.loss)
        # A custom function may not bear a second backward.
        tries_terms = 1 < len(starts) <= _MAX_TERMS and not probed.graph.python_function
        term_norms = []
        if tries_terms:
            term_norms = [norm_of(backward([edge], [start], retain_graph=True)) for edge, start in starts]
        gradient = backward(probed.loss)
        if not random_state.is_current():
            raise Refused(Code.RANDOM_NUMBERS, "the backward draws random numbers")

        if tries_terms:
            has_faint_term = min(term_norms) <= _FAINT * norm_of(gradient)
        else:  # any of several terms may be
            assert run.result.terms is not None
            has_faint_term = sum(term.uses_samples for term in run.result.terms.terms) > 1
        return run._replace(gradient=gradient, reads_padding=bool(leaks.any()), has_faint_term=has_faint_term)

    def _recomputation_for(self, microbatch: Microbatch) -> Callable[[], AbstractContextManager[Any]] | None:
        """Return the budget's recomputation if the microbatch would not fit without it."""
        if self._limit is None or self._cost is None:
            return None
        needed = self._cost.training_bytes(elements_of(microbatch.batch))
        return self._limit.recomputing if needed > self._limit.bytes else None


def _best_weightings(errors: Mapping[str, _Error], tolerance: float) -> list[str]:
    """Rounding may favour a weighting that is almost right, so all stay that are about as good as the best."""
    matching = {name: error.overall for name, error in errors.items() if error.worst <= tolerance}
    about_as_good = max(2 * min(matching.values()), tolerance / 10)
    return [name for name, error in matching.items() if error <= about_as_good]


def _require_no_lucky_match(whole: _Run, parts: Sequence[_Run]) -> None:
    """Raise if the operators show that other samples may differ, although these have matched."""
    samples = [len(part.result.microbatch.rows) for part in parts]
    if kind := reordering_of_samples(whole.arrangements, [part.arrangements for part in parts], samples):
        raise Refused(Code.COUPLES_SAMPLES, f"the loss applies {kind} across the samples")
    trimmed = (part for part in parts if any(map(any, part.result.microbatch.cuts)))
    if any(strides_over_padding(whole.arrangements, part.arrangements) for part in trimmed):
        raise Mismatch(Code.READS_PADDING, "a strided convolution or pooling sees the padding at some lengths")


def _trimmed_work(whole: _Run, parts: Sequence[_Run], removed: float) -> float:
    """Return the share of the work that shrinks with trimming, given the share of the tokens that it has removed."""
    saved = 1 - sum(part.flops for part in parts) / whole.flops if whole.flops else removed
    return 1.0 if saved >= _NEARLY_ALL * removed else max(0.0, saved / removed)


def _no_narrower_than(microbatches: Sequence[Microbatch], sides: Sequence[Side]) -> list[Side]:
    """Return the sides with the narrowest width that was checked as their minimum."""
    widths = numpy.min([needed_widths(microbatch.batch, sides) for microbatch in microbatches], axis=0)
    return [side._replace(min_width=min(int(width), _WIDE_ENOUGH)) for side, width in zip(sides, widths, strict=True)]


def _loops_over_samples(whole: _Run, parts: Sequence[_Run]) -> bool:
    """Whether the number of terms grows with the samples."""
    return len(parts) > 1 and sum(map(_num_terms, parts)) == _num_terms(whole)


def _num_terms(run: _Run) -> int:
    return len(run.result.terms.terms) if run.result.terms else 0


def _temporaries(graph: Graph) -> int:
    """Return the elements of the weight gradients that autograd allocates, since we cannot add them in place."""
    in_place = {leaf for weight in find_weight_gradients(graph) for leaf in weight.leaves}
    return sum(graph.uses[node] * leaf.numel() for node, leaf in graph.leaves.items() if node not in in_place)


def _whole(rows: Rows) -> Microbatch:
    return Microbatch(rows.batch, list(range(rows.size)), {})
