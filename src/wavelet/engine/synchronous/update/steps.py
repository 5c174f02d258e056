"""``engine.step``: accumulates the gradients of an update's batches, and then updates the weights."""

import copy
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch import Tensor

from wavelet._utils.text.warnings import TrainingWarning, warn
from wavelet.devices.gradients import add_, has_gradients, take_gradients
from wavelet.engine.common.runtime import Scheduling
from wavelet.engine.common.step import Step
from wavelet.engine.common.validation import check_all_optimized, needs_closure
from wavelet.engine.runner.shares import GradientRequest, Shares
from wavelet.engine.synchronous.core import EngineCore
from wavelet.engine.synchronous.overlap.many import ManyBatches
from wavelet.engine.synchronous.update.accumulated import Accumulated, BatchWeight, times
from wavelet.engine.synchronous.update.closure import Closure
from wavelet.exchange import ExchangeError
from wavelet.optimizers import members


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

    def step(self, batch: Any) -> Step:
        """Add a batch to the update's sum, and make the update if the batch is its last."""
        with self._core.call(runs_forward=True), self._core.copying(batch):
            self._note_step()
            if self._needs_closure:
                return self._step_with_closure(batch)
            accumulated = self.accumulated
            updates = accumulated.count + 1 == self._batches_per_update
            context = self._core.context(batch, accumulates=self._batches_per_update > 1, sends=updates)
            weight = BatchWeight(self._core, context, accumulated)
            with self._sum_in_grad() as found:
                request = weight.gradient_request(self._discard_accumulated, found if updates else ())
                peers = self._core.peers(context, partial(self._begin_batch, updates=updates), sends=updates)
                shares = self._core.runner.run(context, request, peers)
                accumulated.add(weight.value)
                if not updates:
                    return self._core.finished(shares, None)
                found.clear()
                return self._core.finished(shares, self._update(self._closure_for(batch)))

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
                lambda index, batches=update_batches: self.step(batches[index]),  # type: ignore[misc]
            )
        return steps

    def close_round(self) -> None:
        """Update with the leftover batches, join the updates of ranks that have more, and synchronize the ranks."""
        self._core.begin_exchange()
        while self._begin_remaining_update():
            with self._sum_in_grad() as found:
                self._update_with(found)
            if self._core.exact_waves is not None:
                self._core.exact_waves.finish()
        if self._ranks is not None:
            self._ranks.settle()

    def begin_update(self, count: int) -> None:
        """Announce to the other ranks an update with ``count`` batches."""
        assert self._ranks is not None
        self._core.begin_exchange()
        self._ranks.begin(count, self.accumulated.pattern(self._model.parameters))

    def _step_together(self, batches: Sequence[Any], indexes: range) -> list[Step]:
        self._note_step()
        contexts = self._many.contexts(batches, indexes)
        planned = copy.copy(self.accumulated)  # a copy, since a batch is weighed before the earlier ones have succeeded
        weights = [BatchWeight(self._core, context, planned) for context in contexts]
        requests = [weight.counting_request(self._discard_accumulated) for weight in weights]
        self._core.begin_exchange()
        with self._sum_in_grad() as found:
            results, failure = self._many.overlap(contexts, requests, None)
            for weight in weights[: len(results)]:
                self.accumulated.add(weight.value)
            norm = self._update_with(found) if self.accumulated.count == self._batches_per_update else None
            steps = [self._core.finished(shares, norm if shares is results[-1] else None) for shares in results]
        if failure is not None:
            raise failure
        return steps

    @contextmanager
    def _sum_in_grad(self) -> Iterator[list[tuple[Tensor, Tensor]]]:
        """Put the accumulated sum into ``.grad`` for a while, and yield what the user's loop has left there.

        That goes back into ``.grad``, unless an update has taken it out of the list.
        """
        found = self._take_found()
        self.accumulated.give(self._model.parameters)
        try:
            yield found
        finally:
            self.accumulated.take(self._model.parameters)
            for parameter, gradient in found:
                parameter.grad = gradient

    def _take_found(self) -> list[tuple[Tensor, Tensor]]:
        parameters = self._model.parameters
        if not has_gradients(parameters):
            return []
        pairs = zip(parameters, take_gradients(parameters), strict=True)
        return [(parameter, gradient) for parameter, gradient in pairs if gradient is not None]

    def _update_with(self, found: list[tuple[Tensor, Tensor]]) -> Tensor | None:
        """Add the gradients of the user's loop to the sum, which no rank has sent yet, and update."""
        for parameter, gradient in times(found, self.accumulated.size):
            total = [parameter.grad]
            add_(total, [gradient])
            (parameter.grad,) = total
        found.clear()
        return self._update()

    def _note_step(self) -> None:
        if not self._core.has_stepped:
            check_all_optimized(self._core.optimizer, self._model.module)
            self._core.note_step()

    def _begin_batch(self, *, updates: bool) -> None:
        """From here on the other ranks wait for this one, since the batch is certain to run."""
        if self._ranks is not None:
            self._core.begin_exchange()
            if updates:
                self.begin_update(self.accumulated.count + 1)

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
        norm = self._core.updater.update(size, fused=self._core.options.tuning.fused, closure=closure)
        self._scheduling.step()
        return norm

    def _closure_for(self, batch: Any) -> Closure | None:
        """Return a closure for the optimizer; None with accumulation, a loss scale, ranks or several optimizers."""
        has_several_optimizers = len(members(self._core.optimizer)) > 1
        if self._batches_per_update > 1 or self._core.updater.scale or self._ranks or has_several_optimizers:
            return None

        def evaluate() -> Shares:
            context = self._core.context(batch, accumulates=False, sends=False)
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
        return self._core.finished(shares, norm)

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
