"""The sampled gradient check, which decides whether batches may be split and trimmed. It fails closed.

It makes three comparisons, of which the first two include the loss's terms and its other outputs:

1. The gradient of three samples against the weighted gradients of two trimmed microbatches of them.
2. The loss of the whole batch against the weighted losses of its real microbatches, in forwards alone.
3. If anything is trimmed, the gradient of a sample that is mostly padding against that of the same sample trimmed.

If a budget leaves room for only a part of the batch, the second comparison takes that part, and then compares two
partitions of the whole batch with each other. If an audit of the same microbatches follows, the audit makes the second
and third comparisons instead.

What the loss is a mean over is not known, so every weighting is tried, and those that match in the first two
comparisons are kept. For example, take three texts with 5, 9 and 20 labels, padded to shape (3, 22). The microbatches
have the shapes (1, 5) and (2, 20). Weighing by samples gives them the shares 1/3 and 2/3, and weighing by labels 5/34
and 29/34. Only the latter reproduces the gradient of a mean over tokens.

A difference above the tolerance still passes if rounding differently changes the unsplit result about as much.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy

from wavelet.batch.cost import Cost, elements_of
from wavelet.batch.padding import IGNORED, Side, needed_widths
from wavelet.batch.rows import Rows
from wavelet.decisions.faults import is_due_to_the_loss
from wavelet.decisions.refusal import Code, Mismatch, Refused
from wavelet.exchange.counts import SAMPLES
from wavelet.optimizations.microbatches.check_runs import ZERO, CheckedRun, CheckRuns
from wavelet.optimizations.microbatches.leaks import READS_PADDING
from wavelet.optimizations.microbatches.matching import Matcher, SplitError
from wavelet.optimizations.microbatches.microbatch import Microbatch
from wavelet.optimizations.microbatches.split import kept_share, make_microbatch
from wavelet.optimizations.microbatches.verdict import Evidence
from wavelet.optimizations.microbatches.weighting import SUM, all_shares, known_shares
from wavelet.safety.checks.arrangements import reordering_of_samples, strides_over_padding
from wavelet.safety.checks.more_padding import LEAST_GRADIENT, fully_trimmed, with_more_padding
from wavelet.safety.checks.probe import FLOOR, GRADIENT, LOSS, require_gradient
from wavelet.safety.checks.projection import norm_of
from wavelet.safety.checks.rounding import within
from wavelet.safety.checks.sampling import narrowed, shortest_first, shortest_with_labels

_WIDE_ENOUGH = 32
"""The width that is assumed to suffice for any model.

Below it, microbatches are trimmed no further than the checked ones were, since a model may need a minimum number of
columns.
"""
_MIN_REMOVED = 0.02
"""The fraction of the tokens that trimming must remove to show how much of the work depends on them."""
_NEARLY_ALL = 0.9
"""If this fraction of the work shrinks with trimming, all of it counts.

The rest is layers that run once per sample, such as a classifier.
"""
_MIN_REPEATED, _REPEATED_PART = 4, 4
"""A repeated check compares the losses of a quarter of the batch, but of at least four samples."""
_SAMPLES_IN_PIECE = 16
"""The size of the pieces in which samples run apart from their neighbours.

Each piece has samples of similar lengths, and so less padding.
"""


Grouper = Callable[[Rows, Evidence, bool], list[list[int]]]
"""Returns the samples of each microbatch, given whether the check is a repeat."""


class Check:
    """The comparisons of one check. Each raises `Refused` if it fails.

    A comparison that is tried again in another way uses the same samples, so that it cannot pass through a lucky
    choice.

    The methods take the batch as ``rows``, from which they select samples. Their ``evidence`` is what the comparisons
    so far have shown, such as the weightings that still match and the padding to trim. A comparison that learns more
    returns an updated copy.

    Args:
        padding_ids: The token ids that may mean padding.
        needs_outputs: Whether an output that cannot be merged fails the check.
        is_repeat: Whether similar batches have passed before, so that comparing the losses of a part of the batch, in
            two microbatches, is enough.
    """

    def __init__(self, runs: CheckRuns, padding_ids: Sequence[int], *, needs_outputs: bool, is_repeat: bool) -> None:
        self.runs = runs
        self._padding_ids = padding_ids
        self._is_repeat = is_repeat
        self._matcher = Matcher(runs, needs_outputs=needs_outputs)
        self._gradient_samples: list[int] = []
        self._gradient_runs: list[CheckedRun] = []  # unsplit, and then each microbatch
        # The samples for `compare_with_more_padding`, and a reference norm.
        self._to_pad: tuple[Rows, float] | None = None
        self._loss_samples: tuple[Rows, list[list[int]]] | None = None

    def measure(self, rows: Rows, sides: Sequence[Side]) -> Cost:
        """Count the work in a forward of the two shortest samples."""
        shortest = narrowed(rows, shortest_first(rows, sides)[:2], sides)
        return self.runs.measure(_whole(shortest))

    def compare_gradients(self, rows: Rows, evidence: Evidence, *, can_repeat: bool) -> Evidence:
        """Return ``evidence`` with the weightings under which a few samples have the same gradient split and unsplit.

        ``can_repeat`` says whether a batch can still be repeated when its backward shows that the loss reads padding.
        """
        self.runs.start_from(evidence.cost)
        self._gradient_samples = self._gradient_samples or self._order_samples(rows, evidence)
        sides, min_rows = evidence.sides, evidence.min_rows
        # The microbatches differ in size, or weighing by samples could not be told from weighing them equally.
        chosen = self._gradient_samples[: 2 * min_rows + 1]
        few = narrowed(rows, chosen, sides)
        positions = list(map(sorted(chosen).index, chosen))
        groups = sorted(positions[:min_rows]), sorted(positions[min_rows:])
        microbatches = [make_microbatch(few, group, sides, self._padding_ids) for group in groups]

        whole = self.runs.with_backward(_whole(few), sides)
        norm = norm_of(whole.gradient)
        require_gradient(norm, has_passed_before=bool(evidence.weightings))
        if whole.reads_padding:
            raise Mismatch(Code.READS_PADDING, READS_PADDING)
        if whole.has_faint_term and sides and not can_repeat:
            raise Mismatch(Code.READS_PADDING, "a term of the loss that is zero for now might depend on the padding")
        parts = [self.runs.with_backward(microbatch, None) for microbatch in microbatches]

        comparison = self.runs.probe.compare(whole.gradient, [part.gradient for part in parts], evidence.first_norm)
        names = {id(parameter): name for name, parameter in self.runs.model.named_parameters()}

        def error_of(shares: Sequence[float]) -> SplitError:
            overall, parameter_error, parameter_id = comparison.errors(shares)
            name = names.get(parameter_id, "") if overall <= self.runs.probe.tolerance else ""
            return SplitError(overall, max(overall, parameter_error), name)

        evidence = replace(
            evidence,
            cost=self.runs.cost,
            sides=_no_narrower_than(microbatches, sides),
            first_norm=evidence.first_norm or norm,
            has_faint_term=whole.has_faint_term,
        )
        evidence = self._matcher.keep_matching(evidence, GRADIENT, error_of, whole, parts)
        _require_no_lucky_match(whole, parts)
        self._gradient_runs = [run._replace(gradient={}) for run in (whole, *parts)] if self.runs.limit is None else []
        if self.runs.limit is not None:  # `compare_losses` may lack the room, and a term may have no gradient
            evidence = self._keep_matching_losses(evidence, whole, parts)
        self._to_pad = rows if self.runs.limit is None else few, norm
        return evidence

    def compare_with_more_padding(self, evidence: Evidence) -> None:
        """After `compare_gradients`, raise if trimming changes the gradient of a sample that is mostly padding."""
        if not evidence.sides:
            return
        assert self._to_pad is not None
        rows, norm = self._to_pad
        few = shortest_with_labels(rows, evidence.sides, evidence.min_rows)
        for padded in with_more_padding(rows, few, evidence.sides, may_widen=self.runs.limit is None):
            with self.runs.without_learning():
                runs = self._run_untrimmed_and_trimmed(padded, evidence.sides, norm)
            if runs is None:
                continue
            untrimmed, trimmed = runs
            error = self.runs.probe.gradient_error(untrimmed.gradient, trimmed.gradient)
            rounding = self.runs.rounding_of(untrimmed, replace(evidence, first_norm=0.0))
            if error > rounding.tolerance_in_check(GRADIENT, self.runs.probe.tolerance, within(error)):
                text = f"the gradient of a sample changes by {error:.2g} of its size with the amount of its padding"
                raise Mismatch(Code.READS_PADDING, text)
            return

    def _run_untrimmed_and_trimmed(
        self, padded: Rows, sides: Sequence[Side], norm: float
    ) -> tuple[CheckedRun, CheckedRun] | None:
        """Run artificially padded samples untrimmed and trimmed. Return None if the loss cannot handle them."""
        try:
            untrimmed = self.runs.with_backward(_whole(padded), sides)
            # Real samples read no padding. If these do, one of their fields, such as an index, points at the new
            # padding.
            if untrimmed.reads_padding or not LEAST_GRADIENT * norm < norm_of(untrimmed.gradient) < math.inf:
                return None
            trimmed = make_microbatch(padded, list(range(padded.size)), fully_trimmed(sides), self._padding_ids)
            return untrimmed, self.runs.with_backward(trimmed, None)
        except Exception as error:
            if not (isinstance(error, Refused) or is_due_to_the_loss(error)):
                raise
            self.runs.probe.state.restore()
            return None

    def compare_losses(self, rows: Rows, evidence: Evidence, group: Grouper) -> Evidence:
        """Keep the weightings under which the whole batch, or as much of it as fits, has the same loss when split."""
        evidence = replace(evidence, sizes=sorted({*evidence.sizes, rows.size}))
        all_rows = rows
        if self._loss_samples is None:
            size = self._num_compared(rows, evidence)
            if size < 2 * evidence.min_rows:
                return evidence
            if size < rows.size:  # take samples of all lengths, including the longest
                order = shortest_first(rows, evidence.sides)[::-1]
                rows = rows.subset(sorted(order[index * rows.size // size] for index in range(size)))
            self._loss_samples = rows, group(rows, evidence, self._is_repeat)
        rows, groups = self._loss_samples
        if min(map(len, groups)) < evidence.min_rows:  # an earlier try has allowed smaller microbatches
            groups = group(rows, evidence, self._is_repeat)
        microbatches = [make_microbatch(rows, indexes, evidence.sides, self._padding_ids) for indexes in groups]

        whole, *parts = (self.runs.forward(batch).extra for batch in (_whole(rows), *microbatches))
        evidence = self._learn_from_losses(evidence, whole, parts)
        if rows.size < all_rows.size and not self._is_repeat:
            self._compare_partitions(all_rows, evidence, max_size=rows.size)
        return evidence

    def compare_losses_of_few(self, evidence: Evidence) -> Evidence:
        """Like `compare_losses`, but reuse the runs of `compare_gradients`, so that the loss is not called again."""
        whole, *parts = self._gradient_runs
        return self._learn_from_losses(evidence, whole, parts)

    def _learn_from_losses(self, evidence: Evidence, whole: CheckedRun, parts: list[CheckedRun]) -> Evidence:
        removed = 1 - kept_share([part.result.microbatch for part in parts], evidence.sides)
        if removed >= _MIN_REMOVED:
            evidence = replace(evidence, trimmed_work=_trimmed_work(whole, parts, removed))
        evidence = self._keep_matching_losses(evidence, whole, parts)
        return replace(evidence, first_loss=evidence.first_loss or abs(float(whole.result.loss)))

    def _keep_matching_losses(self, evidence: Evidence, whole: CheckedRun, parts: list[CheckedRun]) -> Evidence:
        """Keep the weightings under which the losses of the parts add up to that of the whole."""
        whole_loss = float(whole.result.loss)
        losses = [float(part.result.loss) for part in parts]
        floor = max(evidence.first_loss / FLOOR, 1e-30)  # avoids a division by zero

        def error_of(shares: Sequence[float]) -> SplitError:
            weighted = [share * loss for share, loss in zip(shares, losses, strict=True) if share]
            error = abs(sum(weighted) - whole_loss) / max(sum(map(abs, weighted)), floor)
            return SplitError(error, error)

        return self._matcher.keep_matching(evidence, LOSS, error_of, whole, parts)

    def _compare_partitions(self, rows: Rows, evidence: Evidence, *, max_size: int) -> None:
        """Raise unless a batch too large to run whole has the same loss with adjacent samples together and apart.

        The samples that were compared may all come from different groups, such as dialogues, and so look independent.
        """
        count = min(math.ceil(rows.size / max_size), rows.size // evidence.min_rows)
        together = [group.tolist() for group in numpy.array_split(numpy.arange(rows.size), count)]
        by_length = shortest_first(rows, evidence.sides)
        apart = []
        for remainder in range(count):
            strided = [sample for sample in by_length if sample % count == remainder]
            pieces = numpy.array_split(strided, max(1, len(strided) // _SAMPLES_IN_PIECE))
            apart += [sorted(piece.tolist()) for piece in pieces]
        first = self._weighted_losses(rows, evidence, together)

        def error_with(groups: Sequence[list[int]]) -> float:
            second = self._weighted_losses(rows, evidence, groups)
            errors = []
            for name in evidence.weightings:
                if name in first and name in second:
                    size = max(sum(map(abs, first[name])), evidence.first_loss / FLOOR, ZERO)
                    errors.append(abs(sum(first[name]) - sum(second[name])) / size)
            return min(errors, default=0.0)

        error = error_with(apart)
        rounding = self.runs.probe.rounding_of(lambda: {LOSS: error_with(together)})
        if error > rounding.tolerance_in_check(LOSS, self.runs.probe.tolerance, within(error)):
            text = f"the loss changes by {error:.2g} of its size with the samples that share a microbatch"
            raise Mismatch(Code.COUPLES_SAMPLES, text)

    def _weighted_losses(self, rows: Rows, evidence: Evidence, groups: Sequence[list[int]]) -> dict[str, list[float]]:
        """Return, for each weighting, what the microbatches of these samples add to the batch's loss."""
        results = []
        for group in groups:
            microbatch = make_microbatch(rows, group, evidence.sides, self._padding_ids)
            run = self.runs.forward(microbatch).extra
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
        if self.runs.limit is not None and evidence.cost is not None:
            needed = evidence.cost.inference_bytes(elements_of(rows.batch))
            size = min(size, int(rows.size * self.runs.limit.bytes / max(1, needed)))
            if size >= 2 * evidence.min_rows:
                needed = self._cost_at_full_width(rows, evidence).inference_bytes(elements_of(rows.batch))
                size = min(size, int(rows.size * self.runs.limit.bytes / max(1, needed)))
        return size

    def _cost_at_full_width(self, rows: Rows, evidence: Evidence) -> Cost:
        """Measure the cost again on the longest samples, since attention scores grow with the square of the width."""
        assert evidence.cost is not None
        longest = rows.subset(shortest_first(rows, evidence.sides)[-evidence.min_rows :])
        counts = self.runs.forward(_whole(longest)).sandbox.counts
        return evidence.cost._replace(largest=counts.largest / max(1, elements_of(longest.batch)))

    def _order_samples(self, rows: Rows, evidence: Evidence) -> list[int]:
        """Order the samples for the comparison of gradients, which takes the first few."""
        order = shortest_first(rows, evidence.sides)
        shares = known_shares([make_microbatch(rows, [index], (), self._padding_ids) for index in order])
        label_shares = [share for name, share in shares.items() if str(IGNORED) in name] or [shares[SAMPLES]]
        labelled = [
            index for index, share in zip(order, numpy.min(label_shares, axis=0), strict=True) if share
        ] or order
        shortest, median = labelled[0], labelled[len(labelled) // 2]

        if self.runs.limit is not None and not evidence.weightings:  # only short samples are sure to fit
            preferred = [shortest, labelled[len(labelled) // 4], labelled[len(labelled) // 8]]
        else:  # the sample on which the weightings disagree most tells them apart best
            candidates = {*(evidence.weightings or shares), SAMPLES} - {SUM}
            table = numpy.array([share for name, share in shares.items() if name in candidates])
            preferred = [shortest, median, order[int(numpy.ptp(table, axis=0).argmax())]]
        return list(dict.fromkeys([*preferred, *order]))


def _require_no_lucky_match(whole: CheckedRun, parts: Sequence[CheckedRun]) -> None:
    """Raise if the operators show that other samples may differ, although these have matched."""
    samples = [len(part.result.microbatch.rows) for part in parts]
    if kind := reordering_of_samples(whole.arrangements, [part.arrangements for part in parts], samples):
        raise Refused(Code.COUPLES_SAMPLES, f"the loss applies {kind} across the samples")
    trimmed = (part for part in parts if any(map(any, part.result.microbatch.cuts)))
    if any(strides_over_padding(whole.arrangements, part.arrangements) for part in trimmed):
        raise Mismatch(Code.READS_PADDING, "a strided convolution or pooling sees the padding at some lengths")


def _trimmed_work(whole: CheckedRun, parts: Sequence[CheckedRun], removed: float) -> float:
    """Return the share of the work that shrinks with trimming, given the share of the tokens that it has removed."""
    saved = 1 - sum(part.flops for part in parts) / whole.flops if whole.flops else removed
    return 1.0 if saved >= _NEARLY_ALL * removed else max(0.0, saved / removed)


def _no_narrower_than(microbatches: Sequence[Microbatch], sides: Sequence[Side]) -> list[Side]:
    """Return the sides with the narrowest width that was checked as their minimum."""
    widths = numpy.min([needed_widths(microbatch.batch, sides) for microbatch in microbatches], axis=0)
    return [side._replace(min_width=min(int(width), _WIDE_ENOUGH)) for side, width in zip(sides, widths, strict=True)]


def _whole(rows: Rows) -> Microbatch:
    return Microbatch(rows.batch, list(range(rows.size)), {})
