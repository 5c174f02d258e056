"""``engine.backward``: adding a batch's gradient to ``.grad``, for an update that the user's own loop makes."""

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.optimizers import add_step_listener, remove_step_listener
from wavelet.devices.gradients import has_gradients
from wavelet.engine.common.step import Step
from wavelet.engine.runner.shares import GradientRequest
from wavelet.engine.synchronous.core import EngineCore
from wavelet.engine.synchronous.overlap.many import ManyBatches
from wavelet.engine.synchronous.update.lost_gradients import LostGradients
from wavelet.exchange import Share
from wavelet.optimizers import members, optimizer_step


class BackwardCalls:
    """Implements ``backward`` and ``backward_many``.

    Args:
        begin_update: Announces an update to the other ranks, given its number of batches.
    """

    def __init__(self, core: EngineCore, many: ManyBatches, begin_update: Callable[[int], None]) -> None:
        self._core = core
        self._model = core.model
        self._ranks = core.ranks
        self._many = many
        self._begin_update = begin_update
        self._follows_optimizer = False

    def backward(self, batch: Any, scale: float | Tensor, *, sync: bool) -> Step:
        """Add one batch's gradient to ``.grad``.

        Args:
            scale: The factor by which the gradient is multiplied.
            sync: Whether the ranks reduce the gradient in this backward. False acts like DDP's ``no_sync``.
        """
        with self._core.call(runs_forward=True), self._core.copying(batch), ExitStack() as stack:
            self._core.note_backward()
            accumulates = has_gradients(self._model.parameters)
            context = self._core.context(batch, accumulates=accumulates, sends=sync)
            request = self._request_for(scale)
            if not sync:
                for wrapper in self._model.wrappers:
                    stack.enter_context(wrapper.no_sync())
            reduces = sync and self._core.exchange.alike  # a strategy communicates at the optimizer step instead
            peers = self._core.peers(context, partial(self._begin_backward, reduces=reduces), sends=reduces)
            shares = self._core.runner.run(context, request, peers)
            if self._ranks is not None and reduces:
                self._core.updater.divide(self._ranks.finish())  # wait for the ranks' sum, and turn it into their mean
            step = self._core.finished(shares, None)  # no update, so no gradient norm
        self._lost_gradients.note_backward(self._model.parameters, had_gradients=accumulates)
        return step

    def backward_many(self, batches: Sequence[Any], scales: Sequence[float | Tensor], *, sync: bool) -> list[Step]:
        """Add several batches' gradients to ``.grad``. Only the last batch may synchronize the ranks."""

        def alone(index: int) -> Step:
            is_last = index == len(batches) - 1
            return self.backward(batches[index], scales[index], sync=sync and is_last)

        # If the last batch sends the gradient to the other ranks, it is left out of the batches that may overlap.
        last_sends = self._ranks is not None and sync and self._core.exchange.alike
        together = partial(self._backward_together, batches, scales)
        return self._many.run(batches, len(batches) - last_sends, together, alone)

    def backward_in_turn(self, scaled: Iterator[tuple[Any, float | Tensor]], *, sync: bool) -> list[Step]:
        """Like `backward_many`, for batches of which the last is known only after it has run."""
        if sync and self._model.wrappers:  # DDP must know before a forward whether its backward synchronizes.
            pairs = list(scaled)
            return self.backward_many([batch for batch, _ in pairs], [scale for _, scale in pairs], sync=True)
        steps = self._many.run_in_turn(self.backward(batch, scale, sync=False) for batch, scale in scaled)
        if steps and sync and self._ranks is not None and self._core.exchange.alike:
            with self._core.call():
                self._begin_backward(reduces=True)
                self._core.updater.divide(self._ranks.finish())
            self._lost_gradients.note_backward(self._model.parameters, had_gradients=True)
        return steps

    def _backward_together(
        self, batches: Sequence[Any], scales: Sequence[float | Tensor], indexes: range
    ) -> list[Step]:
        self._core.note_backward()
        accumulates = has_gradients(self._model.parameters)
        requests = [self._request_for(scales[index]) for index in indexes]
        begin = partial(self._begin_backward, reduces=False)
        results, failure = self._many.overlap(self._many.contexts(batches, indexes), requests, begin)
        steps = [self._core.finished(shares, None) for shares in results]
        if steps:
            self._lost_gradients.note_backward(self._model.parameters, had_gradients=accumulates)
        if failure is not None:
            raise failure
        return steps

    @cached_property
    def _lost_gradients(self) -> LostGradients:
        """The detector that warns if the user's loop clears gradients before the optimizer has stepped with them.

        It listens to optimizer steps from the first backward until the engine is closed or freed.
        """
        lost = LostGradients()
        add_step_listener(lost.note_step)
        self._core.hooks.callback(weakref.finalize(self, remove_step_listener, lost.note_step))
        return lost

    def _begin_backward(self, *, reduces: bool) -> None:
        if self._ranks is None:
            return
        self._ranks.weigh(Share())  # all ranks get the same weight in the mean
        self._ranks.unscale_by(1.0)  # any loss scale stays in the gradient, for the user's loop to remove
        if reduces:
            self._begin_update(1)
        elif not self._core.exchange.alike:
            self._follow_optimizer()
        self._core.begin_exchange()

    def _request_for(self, scale: float | Tensor) -> GradientRequest:
        """Return the request that scales a gradient. A scale on a GPU stays there, since reading it would block."""
        scaler = self._core.options.grad_scaler
        if scaler is not None:  # a GradScaler must have scaled something before it can step
            scale = scale * scaler.scale(torch.ones((), device=self._model.device))
        if isinstance(scale, Tensor) and not scale.is_cpu:
            return GradientRequest.constant(1.0, multiplier=scale.detach().reshape(()))
        return GradientRequest.constant(float(scale))

    def _follow_optimizer(self) -> None:
        """Let a strategy act around the optimizer steps that the user's own loop makes after `backward`."""
        ranks = self._ranks
        optimizers = members(self._core.optimizer)
        if self._follows_optimizer or ranks is None:
            return
        if not optimizers:
            raise ValueError(
                f"exchange={self._core.options.exchange} acts at each optimizer step: give the engine the optimizer."
            )

        # Both hooks ignore the optimizer steps that the engine makes inside its own calls.
        def before(*_: Any) -> None:
            if not self._core.calls.is_entered:
                with self._core.call():
                    self._begin_update(1)
                    self._core.updater.divide(ranks.finish())
                    optimizer_step.clip(self._core.optimizer, self._core.updater.max_norm(None))

        def after(*_: Any) -> None:
            if not self._core.calls.is_entered:
                ranks.remember_weights()
                with self._core.call():
                    ranks.updated()

        self._follows_optimizer = True
        self._core.hooks.enter_context(optimizers[0].register_step_pre_hook(before))
        self._core.hooks.enter_context(optimizers[-1].register_step_post_hook(after))
