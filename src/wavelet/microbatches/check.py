"""The gradient check, which decides whether batches may be split and trimmed. It fails closed.

It compares the gradient of a few samples with the weighted gradients of two microbatches of them, and then the loss
and outputs of the whole batch with those of its real microbatches. Only projections of the gradients are kept.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor, nn

from wavelet._torch.autograd import has_gradient_hooks, next_node_number, node_number
from wavelet.devices import move, tensors_in
from wavelet.devices.device import Device, RandomState
from wavelet.exchange.counts import SAMPLES
from wavelet.microbatches.cost import Cost
from wavelet.microbatches.microbatch import Microbatch, Result, Unchecked
from wavelet.microbatches.outputs import learn_ways
from wavelet.microbatches.padding import Side, needed_widths, sample_lengths, trim
from wavelet.microbatches.rows import Rows
from wavelet.microbatches.sandbox import DroppedActivations, ModuleState, Sandbox
from wavelet.microbatches.verdict import Verdict, operators_of
from wavelet.microbatches.weighting import all_shares, count, known_shares
from wavelet.training.loss import num_targets, split_result
from wavelet.waves.graph import Graph
from wavelet.waves.weight_gradients import find_weight_gradients

TOLERANCE, TOLERANCE_ON_GPU, TOLERANCE_IN_16_BITS = 5e-5, 3e-3, 4e-2
"""Relative differences that count as rounding. A GPU may multiply in TF32."""
_WIDE_ENOUGH = 32

Projection = dict[int, Tensor]


class Room(NamedTuple):
    """The bytes that a budget leaves, and a context in which a forward keeps as few activations as it can."""

    bytes: int
    recomputing: Callable[[], AbstractContextManager[Any]]


class Mismatch(Unchecked):
    """The microbatches gave another result than the whole batch; another way of splitting may still work."""


class Coupled(Mismatch):
    """The difference is far beyond rounding although nothing was trimmed, so a later match would be luck."""


class Inconclusive(Unchecked):
    """The check failed for a reason that may pass, such as a forward that sets something up at its first call."""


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

    Args:
        model, loss, device: the engine's.
        state: of the rehearsal.
        padding_ids: the token ids that may mean padding.
        needs_outputs: whether an output that cannot be merged fails the check.
        room: what the check may take, under a budget.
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
    ) -> None:
        self._model, self._loss, self._device, self._state = model, loss, device, state
        self._padding_ids, self._needs_outputs, self._room = padding_ids, needs_outputs, room
        self._tolerance = TOLERANCE if device.device.type == "cpu" else TOLERANCE_ON_GPU
        self._dropped = DroppedActivations(model)
        self._freezes = False
        self._cost: Cost | None = None
        self._operators: set[str] = set()
        self._directions: dict[int, Tensor] = {}

    def measure(self, rows: Rows, sides: Sequence[Side]) -> Cost:
        """Count the work in a forward of the two shortest samples."""
        few = self._narrowed(rows, _by_length(rows, sides)[:2], sides)
        sandbox, before = Sandbox(self._model), self._dropped.bytes
        self._run(_whole(few), sandbox, None)
        elements = max(1, elements_of(few.batch))
        return Cost(
            max(1, sandbox.work) / elements,
            sandbox.operators,
            sandbox.weights,
            sandbox.largest / elements,
            (self._dropped.bytes - before) / elements,
        )

    def compare_gradients(self, rows: Rows, verdict: Verdict) -> Verdict:
        """Return ``verdict`` with the weightings under which a few samples have the same gradient split and unsplit."""
        self._cost = verdict.cost
        few = self._narrowed(rows, self._choose(rows, verdict), verdict.sides)
        groups = list(range(verdict.min_rows)), list(range(verdict.min_rows, few.size))
        microbatches = [make_microbatch(few, each, verdict.sides, self._padding_ids) for each in groups]
        projections: list[Projection] = [{}, {}, {}]
        whole, *parts = (
            self._run(each, Sandbox(self._model), projection)
            for each, projection in zip((_whole(few), *microbatches), projections, strict=True)
        )
        wanted, *gradients = _aligned(projections)
        norm = float(wanted.norm())
        if not math.isfinite(norm) or not (norm or verdict.weightings):
            raise Inconclusive(f"the gradient of the checked samples is {'zero' if norm == 0 else 'not finite'}")
        errors = {}
        for name, shares in all_shares(parts).items():
            terms = [share * each for share, each in zip(shares, gradients, strict=True) if share]
            # Once the samples are learned their gradient shrinks, and its rounding error does not.
            scale = max(norm, verdict.norm / 10, *(float(each.norm()) for each in terms))
            errors[name] = float((sum(terms) - wanted).norm()) / scale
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
        )
        return self._narrow_down(verdict, errors, "gradient", whole, parts)

    def compare_losses(
        self, rows: Rows, verdict: Verdict, group: Callable[[Rows, Verdict], list[list[int]]]
    ) -> Verdict:
        """Keep the weightings under which the whole batch, or as much of it as fits, has the same loss when split."""
        verdict = replace(verdict, sizes=sorted({*verdict.sizes, rows.size}))
        if self._room is not None and verdict.cost is not None:
            fitting = int(rows.size * self._room.bytes / max(1, verdict.cost.inference_bytes(elements_of(rows.batch))))
            if fitting < 2 * verdict.min_rows:
                return verdict
            if fitting < rows.size:
                rows = rows.subset([index * rows.size // fitting for index in range(fitting)])
        microbatches = [make_microbatch(rows, each, verdict.sides, self._padding_ids) for each in group(rows, verdict)]
        whole, *parts = (self._run(each, Sandbox(self._model), None) for each in (_whole(rows), *microbatches))
        wanted, losses = float(whole.loss), [float(each.loss) for each in parts]
        errors = {}
        for name, shares in all_shares(parts).items():
            terms = [share * each for share, each in zip(shares, losses, strict=True) if share]
            errors[name] = abs(sum(terms) - wanted) / max(sum(map(abs, terms)), verdict.loss / 10, 1e-30)
        return self._narrow_down(replace(verdict, loss=verdict.loss or abs(wanted)), errors, "loss", whole, parts)

    def _narrow_down(
        self, verdict: Verdict, errors: dict[str, float], what: str, whole: Result, parts: list[Result]
    ) -> Verdict:
        errors = {
            name: errors[name] for name in verdict.weightings or errors if math.isfinite(errors.get(name, math.nan))
        }
        best = min(errors.values(), default=math.inf)
        if best > self._tolerance:
            kind = Coupled if 100 * self._tolerance < best < math.inf and not verdict.sides else Mismatch
            hint = " (the loss may couple samples, as a contrastive one does)" * (kind is Coupled)
            raise kind(f"the {what} of microbatches differs from the whole batch's by {best:.2g} of its size{hint}")
        # Rounding may favour a weighting that is almost right, so all stay that are about as good as the best.
        weightings = [name for name, error in errors.items() if error <= max(2 * best, self._tolerance / 10)]
        try:
            ways = learn_ways(whole.outputs, parts, verdict.outputs, 2 * self._tolerance)
        except Unchecked as error:
            if self._needs_outputs or verdict.sides:
                raise Mismatch(str(error)) from None
            ways = None
        return replace(verdict, weightings=weightings, outputs=ways, freezes=self._freezes)

    def _choose(self, rows: Rows, verdict: Verdict) -> list[int]:
        """Choose a short sample that has targets, a longer one, and the one on which the weightings disagree most."""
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
        else:
            preferred = [usable[0], usable[len(usable) // 2], unusual]
        return list(dict.fromkeys([*preferred, *order]))[: 2 * verdict.min_rows + 1]

    def _narrowed(self, rows: Rows, indexes: list[int], sides: Sequence[Side]) -> Rows:
        """Select samples with a little of their padding; the comparison of losses covers the rest of it."""
        widths = [width + 2 for width in needed_widths(rows.select(indexes), sides)]
        return rows.subset(indexes, lambda batch: trim(batch, sides, widths)[0])

    def _run(self, microbatch: Microbatch, sandbox: Sandbox, projection: Projection | None) -> Result:
        """Run a forward, and a backward if there is a ``projection`` to fill."""
        drawn, first_node = RandomState().others, next_node_number()
        torch.clear_autocast_cache()
        with sandbox:
            with self._saving_memory(microbatch, has_backward=projection is not None):
                batch = move(microbatch.batch, self._device.device, copy=True)
                loss, weight, outputs = split_result(self._loss(self._model, batch))
            sandbox.in_forward = False
            result = Result(microbatch, loss.detach(), num_targets(loss) if weight is None else weight, outputs)
            if sandbox.refusal:
                raise Unchecked(sandbox.refusal)
            if changed := self._state.changed():
                raise Inconclusive(f"the forward changes {changed!r}")
            if RandomState().others != drawn:
                raise Unchecked("the loss draws random numbers from Python or NumPy")
            if projection is not None:
                graph = Graph(loss)
                if any(node_number(node) < first_node for node in graph.nodes):
                    raise Unchecked("the loss uses a tensor that was computed with gradients before the call")
                self._operators |= operators_of(graph)
                # A leaf that the forward has made, as for checkpointing with frozen embeddings, is not trained.
                graph.leaves = {node: leaf for node, leaf in graph.leaves.items() if not sandbox.has_made(leaf)}
                if self._cost and not self._recomputes(microbatch):
                    self._cost = self._cost._replace(temporaries=_temporaries(graph), is_serial=bool(graph.obstacle()))
                self._project(loss, graph, projection)
        self._freezes |= sandbox.freezes
        if sandbox.is_rough:
            self._tolerance = TOLERANCE_IN_16_BITS
        return result

    def _saving_memory(self, microbatch: Microbatch, *, has_backward: bool) -> AbstractContextManager[Any]:
        if not has_backward:
            return self._dropped
        return self._room.recomputing() if self._room and self._recomputes(microbatch) else nullcontext()

    def _recomputes(self, microbatch: Microbatch) -> bool:
        return bool(
            self._room and self._cost and self._cost.training_bytes(elements_of(microbatch.batch)) > self._room.bytes
        )

    def _project(self, loss: Tensor, graph: Graph, projection: Projection) -> None:
        def take(leaf: Tensor) -> None:
            gradient, leaf.grad = leaf.grad, None
            if gradient is not None:
                projection[id(leaf)] = projection.get(id(leaf), 0) + self._projected(gradient)

        leaves = {id(each): each for each in (*self._model.parameters(), *graph.leaves.values()) if each.requires_grad}
        if any(map(has_gradient_hooks, leaves.values())):
            raise Unchecked("a trained tensor has a gradient hook, which expects the whole gradient")
        with ExitStack() as stack:
            for leaf in leaves.values():
                stack.callback(setattr, leaf, "grad", leaf.grad)
                leaf.grad = None
                stack.enter_context(leaf.register_post_accumulate_grad_hook(take))
            drawn = RandomState(self._device)
            if any(isinstance(each, nn.parallel.DistributedDataParallel) for each in self._model.modules()):
                if any(kind.__name__ == "CheckpointFunctionBackward" for kind in graph.kinds):
                    raise Unchecked("under DDP, microbatches need activation checkpointing with use_reentrant=False")
                # DDP's own hooks see every accumulation, and other ranks may not be checking.
                found = torch.autograd.grad(loss, list(leaves.values()), allow_unused=True)
                projection.update(
                    {key: self._projected(each) for key, each in zip(leaves, found, strict=True) if each is not None}
                )
            else:
                loss.backward()
        if not drawn.is_current():
            raise Unchecked("the backward draws random numbers")

    def _projected(self, gradient: Tensor) -> Tensor:
        """Multiply each row by one random vector, which keeps the norm in expectation."""
        gradient = gradient.to_dense()
        gradient = torch.view_as_real(gradient.resolve_conj()) if gradient.is_complex() else gradient
        if gradient.dim() > 1:
            size = gradient.shape[1:].numel()
            if size not in self._directions:
                self._directions[size] = torch.from_numpy(numpy.random.default_rng(size).standard_normal(size))
            gradient = gradient.flatten(1) @ self._directions[size].to(gradient)
        return gradient.flatten().cpu().double()


def _temporaries(graph: Graph) -> int:
    direct = {leaf for each in find_weight_gradients(graph) for leaf in each.leaves}
    return sum(graph.uses[node] * leaf.numel() for node, leaf in graph.leaves.items() if node not in direct)


def _whole(rows: Rows) -> Microbatch:
    return Microbatch(rows.batch, list(range(rows.size)), {})


def _by_length(rows: Rows, sides: Sequence[Side]) -> list[int]:
    return sample_lengths(rows, sides).sum(1).argsort(stable=True).tolist()


def _aligned(projections: Sequence[Projection]) -> list[Tensor]:
    """Concatenate each projection, with zeros for the parameters that it lacks."""
    zeros = {key: torch.zeros_like(value) for each in projections for key, value in each.items()}
    return [torch.cat(list((zeros | each).values())) for each in projections]
