"""Runs a wave's batch as trimmed microbatches, with forwards in the caller's thread and backwards in the wave's."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any, NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch.autograd import clear_cached_weights
from wavelet.devices import Cpu, Device
from wavelet.devices.device import RandomState
from wavelet.engine.asynchronous.replica import Replica
from wavelet.engine.common.options import Options
from wavelet.engine.optimizers import together
from wavelet.engine.synchronous.choosing.chooser import Chooser
from wavelet.engine.synchronous.context import BatchContext
from wavelet.engine.synchronous.loss import run_loss
from wavelet.engine.synchronous.model import Model
from wavelet.waves.backward import Accumulation, Backward
from wavelet.waves.executor import without_autocast
from wavelet.waves.graph import Graph
from wavelet.waves.loss import num_targets
from wavelet.waves.microbatches.forward_verification import ForwardVerification
from wavelet.waves.microbatches.merging import merge_outputs
from wavelet.waves.microbatches.microbatch import Result
from wavelet.waves.microbatches.retry import Retry, drop_frames, may_be_due_to_splitting
from wavelet.waves.microbatches.split import Split
from wavelet.waves.microbatches.verdict import Verdict
from wavelet.waves.microbatches.weighting import all_shares, total_of, weighted
from wavelet.waves.refusal import Code, Refused, Scope
from wavelet.waves.schedules import Schedule
from wavelet.waves.stored import ByKind
from wavelet.waves.turns import Turns


class _OwnBackward(ValueError):
    """The loss function has left gradients in a replica, so its batch cannot be repeated either."""


class Evaluated(NamedTuple):
    """What the loss function returned for a wave's batch, or would have returned if the batch had stayed whole.

    Args:
        loss, weight, outputs: as from `wavelet.waves.loss.split_result`.
        terms: the weighted losses of the microbatches, whose sum is ``loss``; empty for a whole batch.
        targets: how many their cross-entropies have together, if that is known.
    """

    loss: Tensor
    weight: float | None
    outputs: Mapping[str, Any]
    terms: Sequence[Tensor] = ()
    targets: float | None = None


class Microbatching:
    """Splits each wave's batch as the default rule would. A check runs on that wave's replica and holds for all.

    Attributes:
        schedules: how each wave's part of the last batch ran.
    """

    def __init__(self, replicas: Sequence[Replica], device: Device, options: Options) -> None:
        self._device, self._options = device, options
        self._models = [Model(each.model, together(None), compile=False) for each in replicas]
        self._verdicts = ByKind(Verdict)
        self._choosers = [Chooser(model, device, options, 1, self._verdicts) for model in self._models]
        self.splitters = [chooser.splitter for chooser in self._choosers]
        self.schedules: list[Schedule] = []
        self._batch_number = 0

    def begin_batch(self, number: int) -> None:
        """Start the batch with this number, whose parts the next forwards run."""
        self.schedules = []
        self._batch_number = number

    def forward(self, wave: int, batch: Any) -> Evaluated:
        """Run the forwards. A split that fails or raises is undone, and the batch is checked again or runs whole."""
        model, chooser = self._models[wave], self._choosers[wave]
        random_state, retry = RandomState(self._device), Retry()
        context = BatchContext(batch, model, self._options.tuning, self._batch_number, can_repeat=False)
        while True:
            split, verdict = self._split(chooser, context, retry)
            if split.is_whole:
                evaluated = Evaluated(*run_loss(model, self._options, split.microbatches[0].batch))
                break
            others, is_compiled, covers = list(model.others.values()), model.is_compiled(), not model.communicates
            verification = ForwardVerification(
                model.tree, others, split.verdict, is_compiled=is_compiled, covers_model=covers
            )
            try:
                evaluated = self._evaluate(model, split, verification)
                break
            except Exception as error:
                verification.undo()
                if isinstance(error, _OwnBackward) or model.communicates or not may_be_due_to_splitting(error):
                    raise
                drop_frames(error)
                random_state.restore()
                retry.after_split_failed(error, split.verdict)
        if verdict is not None:
            verdict.count_batch(was_split=split.verdict is not None)
            if verdict.refusal and verdict.checks.num_batches == len(self._models) and not verdict.checks.is_over:
                verdict.checks.check_next_batch()  # each replica's first forward may have set something up
        kept = split.kept()
        self.schedules.append(
            Schedule("serial", len(split.microbatches), trimmed=split.is_trimmed, reason=split.reason, kept=kept)
        )
        return evaluated

    def describe(self, schedule: Schedule) -> Schedule:
        """Add to the rule's schedule how the last batch was split."""
        if not self.schedules:
            return schedule
        return replace(
            schedule,
            microbatches=sum(each.microbatches for each in self.schedules),
            trimmed=any(each.trimmed for each in self.schedules),
            kept=fmean(part.kept for part in self.schedules),
            reason="; ".join(dict.fromkeys(each.reason for each in (schedule, *self.schedules))),
        )

    def state_dict(self) -> dict[str, Any]:
        """Return what decides how later batches are split."""
        return self._verdicts.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` returned."""
        self._verdicts.load_state_dict(state)

    def _split(self, chooser: Chooser, context: BatchContext, retry: Retry) -> tuple[Split, Verdict | None]:
        if plain := chooser.shortcut(context):
            return plain.split, None
        request = chooser.split_request(context)
        if isinstance(self._device, Cpu):  # this thread already has one wave's share
            request = replace(request, threads=torch.get_num_threads(), overlaps=False)
        return chooser.split(context, request, retry)

    def _evaluate(self, model: Model, split: Split, verification: ForwardVerification) -> Evaluated:
        verdict, losses, weights, results = split.verdict, [], [], []
        for microbatch in split.microbatches:
            clear_cached_weights()  # microbatches would share their nodes
            with verification.forward():
                loss, weight, outputs = run_loss(model, self._options, microbatch.batch)
            if any(each.grad is not None for each in model.parameters):
                raise _OwnBackward(
                    f"the loss function runs a backward of its own, which update={self._options.update!r} cannot "
                    "weight per microbatch: leave microbatches= out, or use update='synchronous'."
                )
            result = Result(microbatch, loss.detach(), num_targets(loss) if weight is None else weight, outputs)
            if verdict is not None:
                is_last = microbatch is split.microbatches[-1]
                result = verification.after_forward(result, loss, Graph(loss), is_last=is_last)
            losses.append(loss)
            weights.append(weight)
            results.append(result)
        shares = all_shares(results).get(split.weighting) if split.weighting else split.shares
        if shares is None and verdict is not None:
            raise Refused(Code.NO_TARGETS, "the batch has no targets", scope=Scope.THIS_BATCH)
        terms = [
            weighted(loss.reshape(()), share)
            for loss, share in zip(losses, shares or split.shares, strict=True)
            if share
        ]
        outputs = merge_outputs(results, verdict.evidence.outputs if verdict else None)
        targets = total_of([each.reported for each in results])
        return Evaluated(torch.stack(terms).sum(), total_of(weights), outputs, terms, targets)


def backward(loss: Tensor, *, direct: bool, on_complete: Callable[[Tensor], None] | None = None) -> None:
    """Run a backward as the default rule does; the arguments are those of `wavelet.waves.backward.Backward`."""
    accumulation = Accumulation(Turns(float("inf")))  # a single backward never waits
    try:
        with without_autocast(loss.device):
            Backward(loss, Graph(loss), accumulation, ordered=False, direct=direct, on_complete=on_complete).run()
    finally:
        accumulation.release()
