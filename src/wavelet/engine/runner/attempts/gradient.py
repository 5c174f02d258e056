"""Computes the gradient of one attempt at a batch, as the forwards and backwards that the executor runs.

1. An attempt that may fail sets the earlier gradients aside, so that abandoning it loses only this batch. Any other
   adds to them directly, as the plain loop does. `precautions` has the cases.
2. Forwards that may have to be repeated bypass DDP. It is called once afterwards, on the loss of all of them.
3. Once other ranks have begun to get the gradient, the attempt can no longer simply be repeated.

For example, under DDP four microbatches run their forwards without it. `BatchGradient.last_loss` passes the sum of
their weighted losses through DDP, and one backward then reduces the gradient while it is computed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from wavelet._utils._torch.autograd import clear_cached_weights
from wavelet._utils._torch.wrappers import pass_through_ddp
from wavelet.batch import cost
from wavelet.decisions.refusal import Code, Feature, Refusal, Refused
from wavelet.devices import move
from wavelet.devices.host import Alarms
from wavelet.engine.common.options import Options
from wavelet.engine.runner.attempts.attempt_verifier import AttemptVerifier
from wavelet.engine.runner.attempts.precautions import DdpCall, Precautions, Risk
from wavelet.engine.runner.attempts.rollback import EarlierGradients
from wavelet.engine.runner.attempts.shares import GradientRequest, Shares
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.features.interface import FinishedForward
from wavelet.engine.runner.loss import run_loss
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.ranks.peers import Peers
from wavelet.exchange.counts import REPORTED
from wavelet.model.graph import Graph
from wavelet.model.loss import num_targets
from wavelet.optimizations.microbatches.microbatch import Microbatch, Result
from wavelet.optimizations.microbatches.weighting import weighted
from wavelet.waves.executor import Forwarded, Work
from wavelet.waves.progress_events import Watcher
from wavelet.waves.turns import Turns
from wavelet.waves.weight_gradients import Convolution, find_weight_gradients

_FREEZES = Refusal(Code.CHANGES_STATE, "the forward freezes trained parameters for a while", Feature.SECOND_WAVE)
_LITTLE_TO_DO = Refusal(Code.NOT_FASTER, "a second wave would have too little to do", Feature.SECOND_WAVE)


class BatchGradient(Work):
    """The forwards of an attempt, and the steps around its backwards.

    Args:
        verifier: Verifies each forward; None if the ``precautions`` need none.

    Attributes:
        shares: The microbatches' results. After the last forward it has the whole batch's loss, outputs and factor.
        is_spoiled: Whether a backward has begun to add to the earlier gradients.
        is_shared: Whether other ranks have begun to receive the gradient.
    """

    def __init__(
        self,
        model: Model,
        options: Options,
        choice: BatchChoice,
        request: GradientRequest,
        peers: Peers,
        precautions: Precautions,
        verifier: AttemptVerifier | None,
    ) -> None:
        self._model = model
        self._options = options
        self._choice = choice
        self._split = choice.split
        self._request = request
        self._peers = peers
        self._precautions = precautions
        self._verifier = verifier
        self._bypassed: list[tuple[nn.Module, bool]] = []  # each call of a DDP wrapper, with its grad mode
        self._earlier = EarlierGradients()
        self._is_kept_apart = precautions.keeps_apart  # until DDP needs the sum
        self.direct = precautions.direct
        self.is_bounded = choice.is_bounded
        self.on_complete = peers.on_complete()
        self.is_shared = precautions.reduces_each_backward and precautions.ddp_call is not DdpCall.NEVER
        self.is_spoiled = False
        self.shares = Shares(choice.split, request, is_averaged_at_once=precautions.reduces_each_backward)
        self._set_earlier_gradients_aside()

    def forward(self, index: int, turns: Turns) -> Forwarded:
        """Run the forward of a microbatch. Raises `Refused` if the loss has done something that no check has seen."""
        split, choice = self._split, self._choice
        microbatch = split.microbatches[index]
        is_last = index == len(split.microbatches) - 1
        if not split.is_whole:
            clear_cached_weights()  # microbatches would share their nodes
        partial = self._earlier.take_partial() if split.is_forced else {}

        loss, weight, outputs, watcher = self._run_loss(microbatch.batch, index, turns)
        result = Result(microbatch, loss.detach(), self._reported(microbatch, loss, weight), outputs)
        forward = FinishedForward(loss, choice.features, split.is_whole, is_last)
        result = self._verified(forward, result)
        return self._for_backward(forward, self.shares.add(result, weight), partial, watcher)

    def last_loss(self, loss: Tensor) -> Tensor:
        """Return what the last backward starts from. DDP sees the joined microbatches here, as one forward."""
        self._peers.inspect(loss)
        if self._model.wrappers and self._precautions.ddp_call is not DdpCall.NEVER:
            self.is_shared = True
        if self._bypassed:  # DDP reduces all of .grad during the backward, so it must be final by then
            loss = loss * self.shares.correction
            self._is_kept_apart = False
            self._earlier.put_back()
        for wrapper, had_gradients in self._bypassed:
            with torch.set_grad_enabled(had_gradients):
                passed = pass_through_ddp(wrapper, loss)
            if had_gradients:
                loss = passed
        return loss

    def last_backward(self) -> AbstractContextManager[Any]:
        """Surround the last backward. Under a budget nothing is sent before it has succeeded."""
        if self._peers.sends and self._options.memory_limit is None:
            self.is_shared = True
        # DDP averages what .grad holds, which must include what was accumulated under no_sync().
        is_reduced_by_ddp = self._precautions.reduces_each_backward and bool(self._model.wrappers)
        if is_reduced_by_ddp or not self._is_kept_apart:
            self.complete()
            self.is_spoiled = True
        return self._peers.last_backward(self.complete)

    def verify(self) -> None:
        """Raise `Refused` if the backwards have shown, on any rank that must repeat it too, that the batch is wrong."""
        verifier, peers = self._verifier, self._peers
        alarms = Alarms() if verifier is None else verifier.alarms
        if verifier is not None:
            verifier.end_backwards()
        peers.announce(alarms, has_failed=self._noted_failure() is not None)
        alarms.read()
        if refusal := peers.failure_of_any(self._noted_failure()):
            self.is_shared = False  # all ranks abandon this gradient together
            raise Refused(*refusal)
        if verifier is not None:
            verifier.after_backwards(can_repeat=peers.can_correct or not (self.is_shared or peers.sends))

    def complete(self, tensors: Iterable[Tensor] | None = None) -> None:
        """Bring this batch's gradients to their final scale and add them to the earlier ones; by default all."""
        self._earlier.merge(self.shares.correction, tensors)

    def undo(self) -> None:
        """Drop the gradients that `complete` has not merged yet."""
        self._earlier.put_back()
        if self._verifier is not None:
            self._verifier.note_written_modules()

    def _set_earlier_gradients_aside(self) -> None:
        if self._is_kept_apart or self._request.scales_own:
            self._earlier.set_aside(self._model.parameters)

    def _for_backward(
        self, forward: FinishedForward, factor: float, partial: dict[int, Tensor | None], watcher: Watcher
    ) -> Forwarded:
        """Weigh a verified forward by ``factor``. ``partial`` has what earlier forced microbatches have accumulated."""
        needs_graph = self._precautions.risk is Risk.REFUSAL or self.direct or self.on_complete
        graph = forward.graph if needs_graph else None
        # A check would have refused a backward inside the loss, but any other forward may have run one.
        if self._split.is_forced or (forward.is_whole and self._request.scales_own):
            self._earlier.scale_own(factor, self._request.multiplier, partial)
        if not factor and not self._needs_backward_of_zero(is_last=forward.is_last):
            return Forwarded(None, None, watcher)
        return Forwarded(self._scaled(forward.loss, factor), graph, watcher, self._against_second_wave(graph))

    def _run_loss(
        self, batch: Any, index: int, turns: Turns
    ) -> tuple[Tensor, float | None, Mapping[str, Any], Watcher]:
        """Call the loss function inside all of the attempt's features."""
        choice, ddp_call = self._choice, self._precautions.ddp_call
        if choice.prepare is not None:
            choice.prepare()
        if self._precautions.risk >= Risk.ERROR:
            # A loss function may change its batch, as by popping the labels, and a repeat needs it as it was.
            batch = move(batch, None, copy=True)
        self._bypassed.clear()
        bypassed = None if ddp_call is DdpCall.NEVER else self._bypassed
        with (
            choice.watch(index, turns) as watcher,
            nullcontext() if ddp_call is DdpCall.IN_FORWARD else self._model.without_ddp(bypassed),
            nullcontext() if self._verifier is None else self._verifier.forward(),
            ExitStack() as features,
        ):
            for feature in reversed(choice.features):
                features.enter_context(feature.forward(batch, choice.features))
            with self._peers.forward():
                loss, weight, outputs = run_loss(self._model, self._options, batch)
        return loss, weight, outputs, watcher

    def _verified(self, forward: FinishedForward, result: Result) -> Result:
        """Return the result of a forward once it has passed all verifications."""
        if self._verifier is None:
            return result
        may_be_refused = self._precautions.risk is Risk.REFUSAL
        is_real = may_be_refused and not self._peers.is_local  # unlike an audit's forward
        if is_real:
            self._verifier.require_repeatable_loss(hides_gradients=not forward.is_whole or self._earlier.hides_any())
        result = self._verifier.after_forward(forward, result)
        if any(wrapper.broadcast_buffers for wrapper, _ in self._bypassed[1:]):
            self._verifier.require_nothing_to_broadcast()
        if is_real:
            self._verifier.after_real_forward(forward.graph, is_last=forward.is_last)
        if may_be_refused and self._is_kept_apart:
            self._earlier.set_aside(forward.graph.leaves.values())  # the loss may train tensors outside the model
        self._verifier.require_audited()
        return result

    def _reported(self, microbatch: Microbatch, loss: Tensor, weight: float | None) -> float | None:
        """Return the weight that a forward reports: its ``"weight"``, or else its number of cross-entropy targets."""
        weighs_microbatches = self._split.weighting == REPORTED
        if weight is not None or not (weighs_microbatches or self._request.counts_targets):
            return weight
        targets = num_targets(loss, scaled=weighs_microbatches or self._request.counts_scaled, waits=True)
        return len(microbatch.rows) if targets and not self._split.counts_targets else targets

    def _needs_backward_of_zero(self, *, is_last: bool) -> bool:
        """Whether a microbatch that counts for nothing must still run its backward, for the other ranks' sake."""
        if self._precautions.reduces_each_backward:
            return True
        # FSDP reduces only the gradients that exist, so a rank with nothing to learn from must still make zeros.
        return self._model.is_sharded and is_last and not self.shares.has_earlier_share()

    def _scaled(self, loss: Tensor, factor: float) -> Tensor:
        if factor != 1:
            loss = weighted(loss, factor)
        multiplier = self._request.multiplier
        return loss if multiplier is None else weighted(loss, multiplier.to(loss.device))

    def _noted_failure(self) -> Refusal | None:
        return None if self._verifier is None else self._verifier.noted_failure()

    def _against_second_wave(self, graph: Graph | None) -> Refusal | None:
        """Return why the rest of the batch must run in one wave although the schedule has more, if it must."""
        if graph is None or self._choice.schedule.waves == 1:
            return None
        verdict = self._split.verdict
        if verdict is not None and verdict.evidence.freezes:  # a concurrent backward would skip the frozen parameters
            return _FREEZES
        if len(self._split.microbatches) == 1 and not _gains_from_split_backward(graph):
            return _LITTLE_TO_DO
        return graph.obstacle()


def _gains_from_split_backward(graph: Graph) -> bool:
    """Whether most weight gradients are those of large convolutions. Matrix products already use all threads well."""
    weights = find_weight_gradients(graph)
    convolution_flops = sum(weight.flops() for weight in weights if isinstance(weight, Convolution))
    is_most = 2 * convolution_flops > sum(weight.flops() for weight in weights)
    return is_most and cost.is_large(convolution_flops, torch.get_num_threads())
