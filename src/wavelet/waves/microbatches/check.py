"""The sampled gradient check, which decides whether batches may be split and trimmed. It fails closed.

It compares the gradient of a few samples with the weighted gradients of two microbatches of them, and then the loss
and outputs of the whole batch with those of its real microbatches. Both comparisons include the loss's terms.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor, nn

from wavelet._utils._torch.autograd import next_node_number, node_number
from wavelet._utils.blame import delegate
from wavelet.devices import move, tensors_in
from wavelet.devices.device import Device, RandomState
from wavelet.exchange.counts import SAMPLES
from wavelet.waves.graph import Graph
from wavelet.waves.loss import num_targets, split_result
from wavelet.waves.microbatches.coefficients import DIFFERENT_DIVISORS, matching_forms, require_same_terms, updated_form
from wavelet.waves.microbatches.cost import Cost
from wavelet.waves.microbatches.leaks import READS_PADDING, Leaks
from wavelet.waves.microbatches.microbatch import Coupled, Inconclusive, Microbatch, Mismatch, Result, Unchecked
from wavelet.waves.microbatches.module_state import ModuleState
from wavelet.waves.microbatches.outputs import learn_merge_rules, without_caches
from wavelet.waves.microbatches.padding import Side, needed_widths, sample_lengths, trim
from wavelet.waves.microbatches.projection import Comparison, Projection, norm_of, projector
from wavelet.waves.microbatches.rows import Rows
from wavelet.waves.microbatches.sandbox import DroppedActivations, Sandbox, refusing_replays
from wavelet.waves.microbatches.terms import Terms, read_terms, term_gradients
from wavelet.waves.microbatches.verdict import Verdict, operators_of
from wavelet.waves.microbatches.weighting import all_shares, count, known_shares
from wavelet.waves.weight_gradients import find_weight_gradients

TOLERANCE, TOLERANCE_ON_GPU, TOLERANCE_IN_16_BITS = 5e-5, 3e-3, 4e-2
"""Relative differences that count as rounding. A GPU may multiply in TF32."""
_WIDE_ENOUGH, _ZERO = 32, 1e-6
_FAINT, _MAX_TERMS = 1e-3, 8
"""The part of the gradient below which comparing values says little about a term, and how many terms are tried."""


class Room(NamedTuple):
    """The bytes that a budget leaves, and a context in which a forward keeps as few activations as it can."""

    bytes: int
    recomputing: Callable[[], AbstractContextManager[Any]]


class _Run(NamedTuple):
    """One call of the loss function: its result, its terms if it loops over samples, and what its backward showed."""

    result: Result
    per_sample: Terms
    gradient: Projection
    reads_padding: bool = False
    has_faint_term: bool = False


def make_microbatch(rows: Rows, indexes: list[int], sides: Sequence[Side], padding_ids: Sequence[int]) -> Microbatch:
    """Select some samples, count what they hold, and trim their padding."""
    batch = rows.select(indexes)
    trimmed, cuts = trim(batch, sides, needed_widths(batch, sides)) if sides else (batch, ())
    return Microbatch(trimmed, indexes, count(batch, len(indexes), padding_ids), cuts)


def elements_of(batch: Any) -> int:
    """Return the number of elements in a batch's tensors."""
    return sum(each.numel() for each in tensors_in(batch))


class Check:
    """The comparisons of one check, inside a `rehearsal`. Each raises `Unchecked` if it fails.

    A comparison that is tried again in another way uses the same samples, so that it cannot pass by their luck.

    Args:
        model, loss, device: the engine's.
        state: of the rehearsal.
        padding_ids: the token ids that may mean padding.
        needs_outputs: whether an output that cannot be merged fails the check.
        room: what the check may take, under a budget.
        is_repeat: whether the losses of a quarter of the batch, in two microbatches, are enough.
        is_wider: whether the gradients should include that of the longest sample.
    """

    def __init__(
        self,
        model: nn.Module,
        loss: Callable[[nn.Module, Any], Any],
        device: Device,
        state: ModuleState,
        padding_ids: Sequence[int],
        *,
        needs_outputs: bool,
        room: Room | None,
        is_repeat: bool,
        is_wider: bool,
    ) -> None:
        self._model, self._loss, self._device, self._state = model, loss, device, state
        self._padding_ids, self._needs_outputs, self._room = padding_ids, needs_outputs, room
        self._is_repeat, self._is_wider = is_repeat, is_wider
        self._tolerance = self._output_tolerance = TOLERANCE if device.device.type == "cpu" else TOLERANCE_ON_GPU
        self._dropped = DroppedActivations(model)
        self._freezes = False
        self._cost: Cost | None = None
        self._operators: set[str] = set()
        self._few: list[int] = []
        self._many: tuple[Rows, list[list[int]]] | None = None

    def measure(self, rows: Rows, sides: Sequence[Side]) -> Cost:
        """Count the work in a forward of the two shortest samples."""
        few = narrowed(rows, _by_length(rows, sides)[:2], sides)
        sandbox, before = Sandbox(self._model), self._dropped.bytes
        self._run(_whole(few), sandbox)
        elements = max(1, elements_of(few.batch))
        return Cost(
            max(1, sandbox.work) / elements,
            sandbox.operators,
            sandbox.weights,
            sandbox.largest / elements,
            (self._dropped.bytes - before) / elements,
            casts_weights=sandbox.casts_weights,
        )

    def compare_gradients(self, rows: Rows, verdict: Verdict, *, can_repeat: bool) -> Verdict:
        """Return ``verdict`` with the weightings under which a few samples have the same gradient split and unsplit.

        ``can_repeat`` says whether a batch can still be repeated when its backward shows that the loss reads padding.
        """
        self._cost, self._few = verdict.cost, self._few or self._choose(rows, verdict)
        few = narrowed(rows, self._few[: 2 * verdict.min_rows + 1], verdict.sides)
        groups = list(range(verdict.min_rows)), list(range(verdict.min_rows, few.size))
        microbatches = [make_microbatch(few, each, verdict.sides, self._padding_ids) for each in groups]
        whole = self._run(_whole(few), Sandbox(self._model), backward=True, sides=verdict.sides)
        norm = norm_of(whole.gradient)
        if not math.isfinite(norm) or not (norm or verdict.weightings):
            raise Inconclusive(f"the gradient of the checked samples is {'zero' if norm == 0 else 'not finite'}")
        if whole.reads_padding:
            raise Mismatch(READS_PADDING)
        if whole.has_faint_term and verdict.sides and not can_repeat:
            raise Mismatch("a term of the loss that is zero for now might depend on the padding")
        parts = [self._run(each, Sandbox(self._model), backward=True) for each in microbatches]
        # Once the samples are learned their gradient shrinks, and its rounding error does not.
        comparison = Comparison(self._model, whole.gradient, [each.gradient for each in parts], verdict.norm / 10)
        names = {id(each): f"the gradient of {name!r} in" for name, each in self._model.named_parameters()}

        def errors(shares: Sequence[float]) -> tuple[float, float, str]:
            overall, worst, key = comparison.errors(shares)
            is_local = overall <= self._tolerance and key in names
            return overall, max(overall, worst), names[key] if is_local else "the gradient of"

        widths = numpy.min([needed_widths(each.batch, verdict.sides) for each in microbatches], axis=0)
        sides = [
            side._replace(min_width=min(int(width), _WIDE_ENOUGH))
            for side, width in zip(verdict.sides, widths, strict=True)
        ]
        verdict = replace(
            verdict,
            cost=self._cost,
            sides=sides,
            norm=verdict.norm or norm,
            operators=sorted({*verdict.operators, *self._operators}),
            has_faint_term=whole.has_faint_term,
        )
        return self._narrow_down(verdict, errors, whole, parts)

    def compare_losses(
        self, rows: Rows, verdict: Verdict, group: Callable[[Rows, Verdict, bool], list[list[int]]]
    ) -> Verdict:
        """Keep the weightings under which the whole batch, or as much of it as fits, has the same loss when split."""
        verdict = replace(verdict, sizes=sorted({*verdict.sizes, rows.size}))
        if self._many is None:
            size = min(rows.size, max(4, rows.size // 4)) if self._is_repeat else rows.size
            if self._room is not None and verdict.cost is not None:
                needed = verdict.cost.inference_bytes(elements_of(rows.batch))
                size = min(size, int(rows.size * self._room.bytes / max(1, needed)))
            if size < 2 * verdict.min_rows:
                return verdict
            if size < rows.size:  # of all lengths, and with the longest
                order = _by_length(rows, verdict.sides)[::-1]
                rows = rows.subset(sorted(order[index * rows.size // size] for index in range(size)))
            self._many = rows, group(rows, verdict, self._is_repeat)
        rows, groups = self._many
        if min(map(len, groups)) < verdict.min_rows:
            groups = group(rows, verdict, self._is_repeat)
        microbatches = [make_microbatch(rows, each, verdict.sides, self._padding_ids) for each in groups]
        whole, *parts = (self._run(each, Sandbox(self._model)) for each in (_whole(rows), *microbatches))
        wanted, losses = float(whole.result.loss), [float(each.result.loss) for each in parts]

        def errors(shares: Sequence[float]) -> tuple[float, float, str]:
            terms = [share * each for share, each in zip(shares, losses, strict=True) if share]
            error = abs(sum(terms) - wanted) / max(sum(map(abs, terms)), verdict.loss / 10, 1e-30)
            return error, error, "the loss of"

        return self._narrow_down(replace(verdict, loss=verdict.loss or abs(wanted)), errors, whole, parts)

    def _narrow_down(
        self,
        verdict: Verdict,
        errors_of: Callable[[Sequence[float]], tuple[float, float, str]],
        whole_run: _Run,
        part_runs: list[_Run],
    ) -> Verdict:
        """Keep the weightings that match. ``errors_of`` gives the error overall, at its worst, and what has that."""
        per_sample = _loops_over_samples(whole_run, part_runs) or bool(
            verdict.weightings and verdict.form and verdict.form.per_sample
        )
        whole, *parts = (
            each.result._replace(terms=each.per_sample) if per_sample else each.result
            for each in (whole_run, *part_runs)
        )
        assert whole.terms is not None
        if not all(math.isfinite(each.coefficient) for each in whole.terms.terms):
            raise Inconclusive("the checked samples have no targets for a term of the loss")
        require_same_terms(whole.terms, [each.terms for each in parts if each.terms], is_trimmed=bool(verdict.sides))
        shares, forms = all_shares(parts), matching_forms(whole, parts)
        errors = {name: errors_of(shares[name]) for name in verdict.weightings or shares if name in forms}
        if not errors:
            raise Mismatch(DIFFERENT_DIVISORS)
        errors = {name: each for name, each in errors.items() if math.isfinite(each[1])}
        size = max(abs(float(each.loss)) for each in (whole, *parts))
        self._require_match(verdict, errors, min(size, norm_of(whole_run.gradient) or size))
        errors = {name: each for name, each in errors.items() if each[1] <= self._tolerance}
        # Rounding may favour a weighting that is almost right, so all stay that are about as good as the best.
        best = min(each[0] for each in errors.values())
        weightings = [name for name, each in errors.items() if each[0] <= max(2 * best, self._tolerance / 10)]
        try:
            ways = learn_merge_rules(whole.outputs, parts, verdict.outputs, 2 * self._output_tolerance)
        except Unchecked as error:
            if self._needs_outputs or verdict.sides:
                raise Mismatch(str(error)) from None
            ways = None
        form = updated_form(verdict.form, forms[weightings[0]]._replace(per_sample=per_sample))
        return replace(verdict, weightings=weightings, form=form, outputs=ways, freezes=self._freezes)

    def _require_match(self, verdict: Verdict, errors: dict[str, tuple[float, float, str]], size: float) -> None:
        _, best, what = min(errors.values(), key=lambda each: each[1], default=(0.0, math.inf, "the loss of"))
        if best > self._tolerance and size < _ZERO:  # both sides are rounding errors
            raise Inconclusive("the gradient or loss of the checked samples is zero")
        if best > self._tolerance:
            kind = Coupled if 100 * self._tolerance < best < math.inf and not verdict.sides else Mismatch
            hint = " (the loss may couple samples, as a contrastive one does)" * (kind is Coupled)
            amount = f" by {best:.2g} of its size" * what.endswith(" of")
            raise kind(f"{what} microbatches differs from the whole batch's{amount}{hint}")

    def _choose(self, rows: Rows, verdict: Verdict) -> list[int]:
        """Order the samples: a short one that has targets, a longer one, and the one on which weightings disagree."""
        order = _by_length(rows, verdict.sides)
        shares = known_shares([make_microbatch(rows, [index], (), self._padding_ids) for index in order])
        table = numpy.array(
            [shares[name] for name in shares if name != "sum" and name in (*(verdict.weightings or shares), SAMPLES)]
        )
        labelled = [each for name, each in shares.items() if "-100" in name] or [shares[SAMPLES]]
        usable = [index for index, share in zip(order, numpy.min(labelled, axis=0), strict=True) if share] or order
        unusual = order[int(numpy.ptp(table, axis=0).argmax())]
        if self._room is not None and not verdict.weightings:
            preferred = [usable[0], usable[len(usable) // 4], usable[len(usable) // 8]]
        elif self._is_wider and self._room is None:
            preferred = [usable[0], usable[-1], usable[len(usable) // 2]]
        else:
            preferred = [usable[0], usable[len(usable) // 2], unusual]
        return list(dict.fromkeys([*preferred, *order]))

    def _run(
        self, microbatch: Microbatch, sandbox: Sandbox, *, backward: bool = False, sides: Sequence[Side] | None = None
    ) -> _Run:
        """Run a forward, and perhaps its backward. Given ``sides``, also look at the padding and at each term."""
        drawn, first_node = RandomState().others, next_node_number()
        torch.clear_autocast_cache()
        with sandbox:
            with self._saving_memory(microbatch, has_backward=backward), self._state.tracing_once(), refusing_replays():
                batch = move(microbatch.batch, self._device.device, copy=True)
                loss, weight, outputs = split_result(delegate(self._loss, self._model, batch))
            sandbox.in_forward = False
        if sandbox.refusal:
            raise Unchecked(sandbox.refusal)
        if changed := self._state.changed():
            raise Inconclusive(f"the forward changes {changed!r}")
        if RandomState().others != drawn:
            raise Unchecked("the loss draws random numbers from Python or NumPy")
        graph = Graph(loss)
        if any(node_number(node) < first_node for node in graph.nodes):
            raise Unchecked("the loss uses a tensor that was computed with gradients before the call")
        terms = read_terms(loss, graph)
        if terms.nonlinear:
            raise Unchecked(f"the loss is not linear in its sums and means, since it applies {terms.nonlinear} to them")
        reported = num_targets(loss) if weight is None else weight
        result = Result(microbatch, loss.detach(), reported, without_caches(outputs), terms)
        run = _Run(result, read_terms(loss, graph, per_sample=True), {})
        if sandbox.is_rough(loss) or any(each.element_size() == 2 for each in graph.leaves.values()):
            self._tolerance = TOLERANCE_IN_16_BITS
        if sandbox.has_rounded or self._tolerance == TOLERANCE_IN_16_BITS:
            self._output_tolerance = TOLERANCE_IN_16_BITS
        self._freezes |= sandbox.freezes
        return self._backward(run, loss, graph, sandbox, sides) if backward else run

    def _backward(self, run: _Run, loss: Tensor, graph: Graph, sandbox: Sandbox, sides: Sequence[Side] | None) -> _Run:
        microbatch, leaks = run.result.microbatch, Leaks()
        self._operators |= operators_of(graph)
        leaks.watch(graph, microbatch.batch, sides or ())
        # A leaf that the forward has made, as for checkpointing with frozen embeddings, is not trained.
        graph.leaves = {node: leaf for node, leaf in graph.leaves.items() if not sandbox.has_made(leaf)}
        if self._cost and not self._recomputes(microbatch):
            self._cost = self._cost._replace(temporaries=_temporaries(graph), is_serial=bool(graph.obstacle()))
        project, drawn = projector(self._model, graph), RandomState(self._device)
        starts = [] if sides is None else term_gradients(loss)
        # A custom function may not bear a second backward.
        is_tried = 1 < len(starts) <= _MAX_TERMS and not graph.python_function
        with sandbox:
            norms = [norm_of(project([edge], [each], retain_graph=True)) for edge, each in starts if is_tried]
            gradient = project(loss)
        if not drawn.is_current():
            raise Unchecked("the backward draws random numbers")
        assert run.result.terms is not None
        is_faint = (
            min(norms) <= _FAINT * norm_of(gradient)
            if is_tried
            else sum(each.uses_samples for each in run.result.terms.terms) > 1
        )
        return run._replace(gradient=gradient, reads_padding=bool(leaks.any()), has_faint_term=is_faint)

    def _saving_memory(self, microbatch: Microbatch, *, has_backward: bool) -> AbstractContextManager[Any]:
        if not has_backward:
            return self._dropped
        return self._room.recomputing() if self._room and self._recomputes(microbatch) else nullcontext()

    def _recomputes(self, microbatch: Microbatch) -> bool:
        return bool(
            self._room and self._cost and self._cost.training_bytes(elements_of(microbatch.batch)) > self._room.bytes
        )


def _loops_over_samples(whole: _Run, parts: Sequence[_Run]) -> bool:
    """Whether the number of terms grows with the samples."""
    total, *counts = (len(each.result.terms.terms) if each.result.terms else 0 for each in (whole, *parts))
    return len(parts) > 1 and sum(counts) == total


def narrowed(rows: Rows, indexes: list[int], sides: Sequence[Side]) -> Rows:
    """Select samples with a little of their padding; the comparison of losses covers the rest of it."""
    widths = [width + 2 for width in needed_widths(rows.select(indexes), sides)]
    return rows.subset(indexes, lambda batch: trim(batch, sides, widths)[0])


def _temporaries(graph: Graph) -> int:
    direct = {leaf for each in find_weight_gradients(graph) for leaf in each.leaves}
    return sum(graph.uses[node] * leaf.numel() for node, leaf in graph.leaves.items() if node not in direct)


def _whole(rows: Rows) -> Microbatch:
    return Microbatch(rows.batch, list(range(rows.size)), {})


def _by_length(rows: Rows, sides: Sequence[Side]) -> list[int]:
    return sample_lengths(rows, sides).sum(1).argsort(stable=True).tolist()
