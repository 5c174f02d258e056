"""Clips the gradient between the two halves of its all-reduce, and leaves the optimizer step to the next forward."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils.interrupts import interrupts_later
from wavelet.devices.gradients import all_finite, divide_, multiply_
from wavelet.engine.common.forward_overlap import OVERLAPPING, turned_off
from wavelet.engine.common.options import Options
from wavelet.engine.optimizers import optimizer_step
from wavelet.engine.runner.model import Model
from wavelet.engine.synchronous.exact_waves.obstacles import obstacle_to_deferring
from wavelet.engine.synchronous.exact_waves.partial_step import partial_steps
from wavelet.engine.synchronous.ranks.rank_sync import RankSync
from wavelet.engine.synchronous.update.updater import Updater
from wavelet.exchange import Exchange, ExchangeError
from wavelet.exchange.sync.halves import AllReduceInHalves, ScatteredSum

_NO_UPDATE = turned_off("engine.step has not made an update")
_USED_BETWEEN_STEPS = turned_off(
    "code between two steps has used the weights, so the previous update ended before the forward could overlap it",
    "Use the weights less often there, and call neither model.zero_grad() nor engine.drain() after every step.",
)


class OverlappingUpdater(Updater):
    """Updates the weights under ``AllReduce(overlap_forward=True)``.

    The ranks send the same messages and compute the same bits whether or not they can leave their step for later.

    Args:
        exchange: The all-reduce, which runs as a reduce-scatter and a later all-gather.

    Attributes:
        pending: The parts of the last update that have not been applied.
        status: Whether updates overlap the next forward, as ``explain()`` shows it.
    """

    _exchange: AllReduceInHalves
    _ranks: RankSync

    def __init__(
        self, model: Model, optimizer: Optimizer, options: Options, exchange: Exchange, ranks: RankSync | None
    ) -> None:
        assert isinstance(exchange, AllReduceInHalves)
        assert ranks is not None
        super().__init__(model, optimizer, options, exchange, ranks)
        self.pending = ranks.allow_pending_updates()
        self.status = _NO_UPDATE
        self._has_left_update = False  # whether the last step has returned before its update
        self._was_used_early = False

    def begin_call(self, *, is_step: bool) -> None:
        """Prepare for a call of the engine. Any call but a step finishes the update first."""
        self.pending.ignore_lookups()
        if not is_step:
            self.pending.finish()
        elif self._has_left_update:
            self._was_used_early = not self.pending
            self._has_left_update = False

    def update(self, size: float, *, fused: bool, closure: Callable[[], Any] | None = None) -> Tensor | None:
        """Update from the reduce-scattered gradient. The exchange supplies ``size``, and ``closure`` is ignored."""
        scattered, divisor = self._ranks.reduce_scatter(self._exchange)
        if divisor not in (0, 1):
            divide_(scattered.known, divisor)
        is_finite = self.scale is None or not scattered.sum_over_ranks(not all_finite(scattered.counted))
        norm = None
        if is_finite:
            norm = self._clip(scattered)
            with self._ranks.agreed_settings():
                self._step(scattered, fused=fused)
            self.after_update()
        self._end_update(is_finite=is_finite)
        return norm

    def finish_if_possible(self) -> None:
        """Make the rest of the update when the engine ends. If another rank has died, a warning says what is lost."""
        with suppress(ExchangeError):
            self.pending.finish()

    def _clip(self, scattered: ScatteredSum) -> Tensor | None:
        """Clip as ``clip_grad_norm_`` does, with each rank measuring and scaling its own shards. Return the norm."""
        max_norm = self._options.settings.clip_grad_norm
        if max_norm is None:
            return None
        optimized = {id(weight) for group in self._optimizer.param_groups for weight in group["params"]}
        indexes = [index for index, weight in enumerate(self._model.parameters) if id(weight) in optimized]
        counted = [part for index in indexes if (part := scattered.counted[index]) is not None]
        own_norm = nn.utils.get_total_norm(counted)
        norm = math.sqrt(scattered.sum_over_ranks(own_norm.double().square().item()))
        factor = max_norm / (norm + optimizer_step.CLIP_EPSILON)
        is_within_limit = max_norm == math.inf or factor >= 1  # false for NaN, which torch spreads to all gradients
        if not is_within_limit:
            multiply_([scattered.known[index] for index in indexes], factor)
        return torch.full_like(own_norm, norm)

    def _step(self, scattered: ScatteredSum, *, fused: bool) -> None:
        """Start the all-gather, and make the optimizer step now only if it cannot wait."""
        with interrupts_later():  # once the other ranks get this update, this rank must not lose it
            arriving = self._exchange.all_gather(scattered)
            obstacle = obstacle_to_deferring(self._model, self._optimizer, self._options)
            self.status = obstacle or (_USED_BETWEEN_STEPS if self._was_used_early else OVERLAPPING)
            if obstacle is None:
                buckets = [[self._model.parameters[index] for index in part.indexes] for part in arriving]
                with optimizer_step.fusing(self._optimizer) if fused else nullcontext():
                    steps = partial_steps(self._optimizer, buckets)
                self.pending.begin([part.transfer for part in arriving], steps)
                self._has_left_update = True
                return
            for part in arriving:
                part.transfer.wait()
            optimizer_step.step(self._optimizer, fused=fused)
