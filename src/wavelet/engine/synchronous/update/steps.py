"""``engine.step``: accumulates the gradients of an update's batches, and then updates the weights."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from functools import partial
from typing import Any

from torch import Tensor

from wavelet._utils.text.warnings import TrainingWarning, warn
from wavelet.devices.gradients import has_gradients, take_gradients
from wavelet.engine.common.runtime import Scheduling
from wavelet.engine.common.step import Step
from wavelet.engine.common.validation import check_all_optimized, needs_closure
from wavelet.engine.optimizers import members
from wavelet.engine.runner.attempts.shares import GradientRequest, Shares
from wavelet.engine.synchronous.core import EngineCore
from wavelet.engine.synchronous.overlap.many import ManyBatches
from wavelet.engine.synchronous.update.accumulated import Accumulated, BatchWeight
from wavelet.engine.synchronous.update.closure import Closure
from wavelet.exchange import ExchangeError


class StepCalls:
    """Implements ``step`` and ``step_many``. Between calls the gradient sum is in ``accumulated``, not in ``.grad``.

    Args:
        scheduling: Steps the learning-rate scheduler, if there is one.
    """

    def __init__(self, core: EngineCore, many: ManyBatches, scheduling: Scheduling) -> None:
        self._core = core
        self._model = core.model
        self._ranks = core.ranks
        self._many = many
        self._scheduling = scheduling
        self._batches_per_update = core.options.settings.accumulate
        self._needs_closure = any(map(needs_closure, members(core.optimizer)))
        self.accumulated = Accumulated()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the accumulated gradients from an engine's state."""
        self.accumulated = Accumulated.from_state(state, self._model.parameters)

    def step(self, batch: Any, num_overlapping: int = 1) -> Step:
        """Run one batch, and update if it is the last. ``num_overlapping`` batches of its update may overlap."""
        with self._core.call(is_step=True), self._core.copying(batch):
            self._look_for_mistakes_in_loop()
            if self._needs_closure:
                return self._step_with_closure(batch)
            return self._accumulate(batch, num_overlapping)

    def step_many(self, batches: Sequence[Any]) -> list[Step]:
        """Run batches that may span several updates. Only batches of the same update overlap."""
        steps: list[Step] = []
        while len(steps) < len(batches):
            num_left = self._batches_per_update - self.accumulated.count
            update_batches = batches[len(steps) : len(steps) + num_left]
            last_sends = self._ranks is not None and len(update_batches) == num_left
            steps += self._many.run(
                update_batches,
                len(update_batches) - last_sends,
                partial(self._step_together, update_batches),
                lambda index, count, batches=update_batches: self.step(batches[index], count),  # type: ignore[misc]
            )
        return steps

    def close_round(self) -> None:
        """Update with the leftover batches, join the updates of ranks that have more, and synchronize the ranks."""
        self._core.begin_exchange()
        while self._begin_remaining_update():
            self.accumulated.give(self._model.parameters)
            try:
                self._update()
            finally:
                take_gradients(self._model.parameters)
            if self._core.overlapping is not None:
                self._core.overlapping.pending.finish()
        if self._ranks is not None:
            self._ranks.settle()

    def begin_update(self, count: int) -> None:
        """Announce to the other ranks an update with ``count`` batches."""
        assert self._ranks is not None
        self._core.begin_exchange()
        self._ranks.begin(count, self.accumulated.pattern(self._model.parameters))

    def _step_together(self, batches: Sequence[Any], indexes: range) -> list[Step]:
        self._look_for_mistakes_in_loop()
        contexts = self._many.contexts(batches, indexes)
        planned = copy.copy(self.accumulated)  # a copy, since a batch is weighed before the earlier ones have succeeded
        weights = [BatchWeight(self._core, context, planned) for context in contexts]
        self._core.begin_exchange()
        self.accumulated.give(self._model.parameters)
        try:
            results = self._many.overlap(contexts, [weight.counting_request() for weight in weights], None)
            for weight in weights[: len(results)]:
                self.accumulated.add(weight.value)
            norm = self._update() if self.accumulated.count == self._batches_per_update else None
            return [
                self._core.finished(shares, norm if number == len(results) else None, schedule)
                for number, (shares, schedule) in enumerate(results, start=1)
            ]
        finally:
            self.accumulated.take(self._model.parameters)

    def _look_for_mistakes_in_loop(self) -> None:
        if not self._core.has_stepped:
            check_all_optimized(self._core.optimizer, self._model.module)
            self._core.note_step()
        elif has_gradients(self._model.parameters):
            warn(
                "engine.step() found gradients in .grad and drops them. If a backward() and an optimizer.step() "
                "are left in your loop, delete them; to add to .grad, call engine.backward().",
                TrainingWarning,
            )

    def _accumulate(self, batch: Any, num_overlapping: int) -> Step:
        """Add a batch to the update's sum, and make the update if the batch is its last."""
        accumulated = self.accumulated
        updates = accumulated.count + 1 == self._batches_per_update
        accumulates = self._batches_per_update > 1
        context = self._core.context(
            batch, is_last=updates, accumulates=accumulates, sends=updates, overlap=num_overlapping
        )
        weight = BatchWeight(self._core, context, accumulated)
        has_begun = False

        def begin() -> None:
            nonlocal has_begun
            has_begun = True
            accumulated.give(self._model.parameters)
            if self._ranks is not None:
                self._core.begin_exchange()
                if updates:
                    self.begin_update(accumulated.count + 1)

        try:
            request = weight.gradient_request(on_spoiled=self._discard_accumulated)
            shares = self._core.runner.run(context, request, self._core.peers(context, begin, sends=updates))
            accumulated.add(weight.value)
            schedule = self._core.runner.schedule  # read it now, since a closure runs the batch again
            return self._core.finished(shares, self._update(self._closure_for(batch)) if updates else None, schedule)
        finally:
            if has_begun:  # otherwise the sum has never been in .grad
                self.accumulated.take(self._model.parameters)

    def _discard_accumulated(self, error: BaseException) -> None:
        if count := self.accumulated.count:
            self.accumulated = Accumulated()
            warn(
                f"a backward raised {type(error).__name__} while it was adding to the gradient of {count} earlier "
                "batches, so that gradient is discarded.",
                TrainingWarning,
            )

    def _update(self, closure: Closure | None = None) -> Tensor | None:
        size = self.accumulated.size
        self.accumulated = Accumulated()
        fused = self._core.options.tuning.fused and self._core.runner.released is None
        norm = self._core.updater.update(size, fused=fused, closure=closure)
        self._scheduling.step()
        return norm

    def _closure_for(self, batch: Any) -> Closure | None:
        """Return a closure for the optimizer; None with accumulation, a loss scale, ranks or several optimizers."""
        has_several_optimizers = len(members(self._core.optimizer)) > 1
        if self._batches_per_update > 1 or self._core.updater.scale or self._ranks or has_several_optimizers:
            return None

        def evaluate() -> Shares:
            context = self._core.context(batch, is_last=True, accumulates=False, sends=False)
            peers = self._core.peers(context, None, sends=False)
            return self._core.runner.run(context, GradientRequest.constant(1.0), peers)

        return Closure(evaluate, self._model, self._core.optimizer, self._core.options.settings.clip_grad_norm)

    def _step_with_closure(self, batch: Any) -> Step:
        closure = self._closure_for(batch)
        if closure is None:
            raise ValueError(
                "an optimizer that needs a closure cannot be combined with accumulate=, grad_scaler=, other optimizers "
                "or several ranks in engine.step(): call engine.backward(batch) in a closure of your own."
            )
        shares, norm = closure.update()
        self._core.updater.after_update()
        self._scheduling.step()
        return self._core.finished(shares, norm, self._core.runner.schedule)

    def _begin_remaining_update(self) -> bool:
        """Announce an update with the accumulated batches, or return False if no rank has any."""
        left = self.accumulated
        self._core.updater.loss_scale()  # pick up a loss scale that the user has changed
        if self._ranks is None:
            return left.count > 0
        if not self._ranks.begin_at_flush(left.count, left.pattern(self._model.parameters)):
            return False
        if self._core.uses_backward and not self._core.has_stepped:
            raise ExchangeError(
                "another rank has called engine.backward() more often than this one: give all ranks as many batches, "
                "or use engine.step()."
            )
        self._ranks.weigh(left.share())
        return True
