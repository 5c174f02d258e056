"""Correcting a gradient that other ranks already have when the backward shows that it is wrong.

The rank that has failed computes the wrong gradient again with the opposite sign, and then the right one. Their sum is
added on all ranks. So the others repeat nothing, and no rank keeps a copy of what it sends. For example, two ranks have
averaged their gradients to (wrong + other) / 2. Adding (right - wrong) / 2 on both gives (right + other) / 2.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist
from torch import nn

from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.decisions.refusal import Refusal
from wavelet.devices.gradients import Gradients, add_, give_gradients, multiply_, take_gradients
from wavelet.devices.host import Alarms
from wavelet.engine.runner.attempts.attempt import Attempt
from wavelet.engine.runner.attempts.shares import GradientRequest
from wavelet.engine.runner.features.interface import Rerun
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.ranks.peers import Peers
from wavelet.exchange.corrections import summed_corrections


class LocalPeers(Peers):
    """Peers for an attempt that must not communicate, such as one that computes a correction."""

    is_local = True


class Correction:
    """Cancels the gradient that a failed attempt has already sent, by computing its negative into ``.grad``.

    Args:
        failed: The attempt that has sent the wrong gradient. The constructor runs it again with the opposite sign.
        refusal: The reason why that attempt has failed, for a warning.

    Attributes:
        request: The gradient request for the next attempt, which adds the right gradient.
    """

    def __init__(self, failed: Attempt, refusal: Refusal) -> None:
        self._parameters = failed.workspace.model.parameters
        self._sent = take_gradients(self._parameters)
        factor = failed.gradient.shares.factor
        self.request = failed.request._replace(
            factor=lambda *_: factor, estimate=factor, scales_own=False, counts_targets=False
        )

        same_way = failed.choice.for_rerun(Rerun(has_dropout=True, verifies=False))
        opposite = GradientRequest.constant(-factor, failed.request.multiplier)
        with Attempt(failed.workspace, same_way, opposite, LocalPeers()) as again:
            again.run()
            again.gradient.complete()  # it is not committed, so all else that it has changed is undone
        if not torch.equal(again.gradient.shares.loss(), failed.gradient.shares.loss()):
            warn(
                f"{refusal.text}, which showed after other ranks had got this batch's gradient. The loss is different "
                "when it is called again, so the corrected gradient may differ from the plain loop's. To compute all "
                "tokens, pass trim=False.",
                ScheduleWarning,
            )

    def take(self) -> Gradients:
        """Once the right gradient has been added, return the correction, and put back what was in ``.grad``."""
        correction = take_gradients(self._parameters)
        give_gradients(self._parameters, self._sent)
        return correction


class DdpPeers(Peers):
    """The ranks of the model's one DDP module. After each backward that synchronizes, they vote on a correction."""

    can_correct = True

    def __init__(self, model: Model, on_begin: Callable[[], None] | None) -> None:
        super().__init__(on_begin)
        self._model = model
        (self._wrapper,) = model.wrappers
        self._synchronizes = self._wrapper.require_backward_grad_sync
        self._has_voted = False
        self._has_any_failed = False

    def announce(self, alarms: Alarms, *, has_failed: bool) -> None:
        if self._synchronizes and self._model.device.type == "cuda":  # a separate read would wait for the GPU again
            self._vote(alarms, has_failed=has_failed)

    def finish(self, correction: Gradients | None) -> None:
        if not self._synchronizes:  # under no_sync() nothing has left this rank
            if correction is not None:
                add_gradients(self._model.parameters, correction)
            return
        if not self._has_voted:
            alarms = Alarms()
            self._vote(alarms, has_failed=correction is not None)
            alarms.read()
        if self._has_any_failed:
            self._add_mean_of(correction or [None] * len(self._model.parameters))

    def _vote(self, alarms: Alarms, *, has_failed: bool) -> None:
        """Tell the other ranks whether this one has failed, or will have when its alarms are read."""
        failures = alarms.conditions(self._model.device).sum() + has_failed
        dist.all_reduce(failures, group=self._wrapper.process_group)
        self._has_voted = True
        alarms.add(failures > 0, self._note_failure)

    def _note_failure(self) -> None:
        self._has_any_failed = True

    def _add_mean_of(self, correction: Gradients) -> None:
        """Add the ranks' mean correction to the parameters that DDP has averaged, and this rank's to the others."""
        parameters = self._model.parameters
        group = self._wrapper.process_group
        wrapped = set(map(id, self._wrapper.parameters()))
        indexes = [index for index, parameter in enumerate(parameters) if id(parameter) in wrapped]
        averaged = [parameters[index] for index in indexes]
        means = summed_corrections(averaged, [correction[index] for index in indexes], group)
        multiply_(means, 1 / group.size())
        for index, mean in zip(indexes, means, strict=True):
            correction[index] = mean
        add_gradients(parameters, correction)


def add_gradients(parameters: Sequence[nn.Parameter], more: Gradients) -> None:
    """Add to each parameter's ``.grad``.

    ``more`` holds the gradient to add for each parameter, or None where there is nothing to add.
    """
    total = take_gradients(parameters)
    with torch.no_grad():
        add_(total, more)
    give_gradients(parameters, total)
