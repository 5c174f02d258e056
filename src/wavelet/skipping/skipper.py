"""Deciding for each kind of batch whether tokens are skipped, by a sampled comparison with the unskipped model."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import nn

from wavelet._torch.autograd import next_node_number, node_number
from wavelet.devices import Device, move
from wavelet.microbatches import cost
from wavelet.microbatches.check import TOLERANCE, TOLERANCE_IN_16_BITS, elements_of
from wavelet.microbatches.microbatch import Inconclusive, Unchecked, describe
from wavelet.microbatches.module_state import ModuleState, rehearsal
from wavelet.microbatches.outputs import is_same_output, without_caches
from wavelet.microbatches.padding import find_sides, sample_lengths
from wavelet.microbatches.projection import Comparison, Projection, norm_of, projector
from wavelet.microbatches.rows import Rows
from wavelet.microbatches.sandbox import Sandbox, eager
from wavelet.microbatches.verdict import Verdict, operators_of
from wavelet.skipping.deferred import Ledger
from wavelet.skipping.layouts import Padding
from wavelet.skipping.operators import Skipping
from wavelet.text.warnings import ScheduleWarning, warn
from wavelet.training.loss import split_result
from wavelet.waves.executor import without_autocast
from wavelet.waves.graph import Graph

TOO_SMALL_TO_SKIP = "the model and the batch are too small to gain from skipping"
_SAMPLES = 4
_MAX_COMPUTED = 0.95
"""The share of the linear layers' work above which packing and unpacking cost more than skipping saves."""
_MAX_FAILURES = 3


class Skip:
    """One attempt at a batch with skipping. Its methods raise `Unchecked` if the batch must be repeated without.

    Args:
        verdict: of the check that allows it.
        padding_ids: the token ids that may mean padding.
        is_trial: whether this is for a check.
    """

    def __init__(self, verdict: Verdict, padding_ids: Sequence[int], *, is_trial: bool = False) -> None:
        self.verdict, self._padding_ids, self._is_trial = verdict, padding_ids, is_trial
        self._ledger = Ledger()

    @property
    def computed(self) -> float:
        """The share of the tokens that the linear layers have computed, weighted by their sizes."""
        return min(1.0, self._ledger.computed / self._ledger.work) if self._ledger.work else 1.0

    @property
    def has_padding(self) -> bool:
        """Whether padding was skipped."""
        return self._ledger.has_padding

    @contextmanager
    def forward(self, batch: Any) -> Iterator[None]:
        """Surround the call of the loss function. Compiled functions in it run as they were written."""
        skipping = Skipping(Padding(batch, self._padding_ids), is_trial=self._is_trial)
        self._ledger = skipping.ledger
        with eager(), skipping:
            yield
        skipping.finish()
        self.verify()

    def before_backward(self, graph: Graph) -> None:
        """Verify that the loss is the checked one, and that its backward runs no forward code, which would not skip."""
        self.verdict.require_checked(graph)
        if obstacle := graph.obstacle():
            raise Unchecked(obstacle)

    def verify(self) -> None:
        """After the backward, verify that it has brought no gradient to a skipped token."""
        if self._ledger.failure:
            raise Unchecked(self._ledger.failure)

    def failed(self, error: Exception) -> str:
        """Say why the batch is repeated without skipping. The next one is checked, unless too many have failed."""
        verdict = self.verdict
        reason = str(error) if isinstance(error, Unchecked) else f"skipping raised {describe(error)}"
        verdict.failures += 1
        verdict.refusal, verdict.passed_at = reason, None
        verdict.due = verdict.seen if verdict.failures < _MAX_FAILURES else verdict.next_due()
        return reason


class _Run(NamedTuple):
    loss: float
    outputs: Mapping[str, Any]
    gradient: Projection
    operators: set[str]
    work: int
    tolerance: float


@dataclass
class Skipper:
    """Runs the checks for skipping.

    Args:
        model, loss, device: the engine's.
        others: where to note the modules outside the model that the loss calls, by their ids.
        verdicts: for each kind of batch.
        checking: whether the loss function is being called for a check.
        num_checks, seconds: how many checks have run, and how long they took together.
    """

    model: nn.Module
    loss: Callable[[nn.Module, Any], Any]
    device: Device
    others: MutableMapping[int, nn.Module]
    verdicts: dict[str, Verdict]
    checking: bool = False
    num_checks: int = 0
    seconds: float = 0.0

    def plan(self, kind: str, batch: Any, rows: Rows | str, padding_ids: Sequence[int], number: int) -> Skip | str:
        """Return how batch ``number`` skips, or why it does not. A check runs first if one is due."""
        verdict = self.verdicts.setdefault(kind, Verdict())
        is_wider = not verdict.refusal and elements_of(batch) > 2 * verdict.widths.get("", math.inf)
        if verdict.seen >= verdict.due or is_wider:
            self._check(verdict, batch, rows, padding_ids, number)
        verdict.seen += 1
        return verdict.refusal or Skip(verdict, padding_ids)

    def _check(self, verdict: Verdict, batch: Any, rows: Rows | str, padding_ids: Sequence[int], number: int) -> None:
        started, self.checking, since = time.perf_counter(), True, verdict.passed_at
        verdict.refusal, verdict.due = "", verdict.next_due()
        try:
            with (
                rehearsal(self.model, self.device, list(self.others.values())) as state,
                eager(),
                without_autocast(self.device.device),
            ):
                self._compare(verdict, _few(batch, rows, padding_ids), batch, state, padding_ids)
                self.others.update((id(each), each) for each in state.called)
            verdict.passed_at, verdict.retries = number, 0
            verdict.widths[""] = max(elements_of(batch), verdict.widths.get("", 0))
        except Exception as error:
            verdict.refusal = str(error) if isinstance(error, Unchecked) else f"the check raised {describe(error)}"
            if isinstance(error, Inconclusive):
                verdict.back_off()
            if isinstance(error, _Differs):
                verdict.passed_at, verdict.due = None, sys.maxsize  # a later match would be luck
        finally:
            self.checking, self.num_checks = False, self.num_checks + 1
            self.seconds += time.perf_counter() - started
        if since is not None and verdict.passed_at is None:
            warn(
                f"skipping tokens passed its check at batch {since} but fails at batch {number}, counting from 0, "
                f"because {verdict.refusal}. Results since batch {since} may differ from the plain loop's. To "
                "compute all tokens from the start, pass skip=False.",
                ScheduleWarning,
            )

    def _compare(self, verdict: Verdict, few: Any, batch: Any, state: ModuleState, padding_ids: Sequence[int]) -> None:
        plain = self._run(few, state, None)
        if not cost.is_large(plain.work * elements_of(batch) / max(1, elements_of(few)), 1):
            raise Unchecked(TOO_SMALL_TO_SKIP)
        if not math.isfinite(norm := norm_of(plain.gradient)) or not (norm or verdict.norm):
            raise Inconclusive("the gradient of the checked samples is zero or not finite")
        skip = Skip(verdict, padding_ids, is_trial=True)
        skipped = self._run(few, state, skip)
        if skip.computed > _MAX_COMPUTED:
            raise Inconclusive("too few of them can be skipped")
        verdict.norm, verdict.loss = verdict.norm or norm, verdict.loss or abs(plain.loss)
        errors = Comparison(self.model, plain.gradient, [skipped.gradient], verdict.norm / 10).errors([1.0])[:2]
        # A loss may be what is left of larger terms, so small ones are compared absolutely.
        is_close = abs(skipped.loss - plain.loss) <= plain.tolerance * max(abs(plain.loss), verdict.loss / 10, 1e-2)
        if not (is_close and max(errors) <= plain.tolerance):
            raise _Differs("the loss depends on the padding, or draws random numbers")
        for name, value in plain.outputs.items():
            if not is_same_output(skipped.outputs.get(name), value, 2 * plain.tolerance):
                raise _Differs(f"the output {name!r} has values at the padding, or depends on them")
        verdict.operators = sorted({*verdict.operators, *skipped.operators})

    def _run(self, batch: Any, state: ModuleState, skip: Skip | None) -> _Run:
        sandbox, first_node, batch = Sandbox(self.model), next_node_number(), move(batch, None, copy=True)
        torch.clear_autocast_cache()
        with sandbox, nullcontext() if skip is None else skip.forward(batch):
            loss, _, outputs = split_result(self.loss(self.model, batch))
        sandbox.in_forward, graph = False, Graph(loss)
        if sandbox.refusal:
            raise Unchecked(sandbox.refusal)
        if changed := state.changed():
            raise Inconclusive(f"the forward changes {changed!r}")
        if any(node_number(node) < first_node for node in graph.nodes):
            raise Unchecked("the loss uses a tensor that was computed with gradients before the call")
        if obstacle := graph.obstacle():
            raise Unchecked(obstacle)
        graph.leaves = {node: leaf for node, leaf in graph.leaves.items() if not sandbox.has_made(leaf)}
        is_rough = sandbox.is_rough(loss) or any(each.element_size() == 2 for each in graph.leaves.values())
        with sandbox:
            gradient = projector(self.model, graph)(loss)
        if skip is not None:
            skip.verify()
        tolerance = TOLERANCE_IN_16_BITS if is_rough else TOLERANCE
        return _Run(loss.item(), without_caches(outputs), gradient, operators_of(graph), sandbox.work, tolerance)


class _Differs(Unchecked):
    """Skipping has changed the result although no gradient reached a skipped token."""


def _few(batch: Any, rows: Rows | str, padding_ids: Sequence[int]) -> Any:
    """Return samples of several lengths, in no order, which a model that sorts them would depend on."""
    if isinstance(rows, str) or rows.size <= _SAMPLES:
        return batch
    order = sample_lengths(rows, find_sides(batch, padding_ids)).sum(1).argsort(stable=True).tolist()
    return rows.select([order[part * (len(order) - 1) // (_SAMPLES - 1)] for part in (2, 0, 3, 1)])
