"""Computes the gradient of one batch, as the forwards and backwards that the executor runs.

1. A whole batch adds to ``.grad`` directly, as the plain loop does, so an error in its backward spoils what is there.
2. Microbatches are summed apart from the earlier gradients, since their final scale may follow only from the last
   forward. An error then loses only this batch.
3. Under DDP all microbatches but the last run under ``no_sync()``, as in gradient accumulation.
"""

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from types import TracebackType
from typing import Any

from torch import Tensor

from wavelet._utils._torch.autograd import clear_cached_weights
from wavelet._utils.waiting import Turns
from wavelet.devices import move
from wavelet.engine.common.options import Options
from wavelet.engine.runner.choice import BatchChoice
from wavelet.engine.runner.earlier_gradients import EarlierGradients
from wavelet.engine.runner.loss import run_loss
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.peers import Peers
from wavelet.engine.runner.shares import GradientRequest, Shares
from wavelet.microbatches.microbatch import Result
from wavelet.microbatches.split import Split
from wavelet.microbatches.weighting import weighted
from wavelet.model.graph import Graph
from wavelet.model.loss import num_targets
from wavelet.model.outputs import without_caches
from wavelet.tape.switches import Switches
from wavelet.waves.executor import Forwarded, Work
from wavelet.waves.progress_events import Watcher


class BatchGradient(Work):
    """The forwards of a batch, and the steps around its backwards. Leaving its context completes ``.grad``.

    Args:
        overlaps: Whether the forward of a whole batch runs beside the backward of the batch before it.

    Attributes:
        shares: The microbatches' results. After the last forward it has the whole batch's loss, outputs and factor.
    """

    def __init__(
        self,
        model: Model,
        options: Options,
        choice: BatchChoice,
        request: GradientRequest,
        peers: Peers,
        *,
        overlaps: bool = False,
    ) -> None:
        self._model = model
        self._options = options
        self._choice = choice
        self._split = choice.split
        self._request = request
        self._peers = peers
        self._overlaps = overlaps
        self._earlier = EarlierGradients()
        self._is_spoiled = False  # whether a backward has begun to add to the earlier gradients
        self.direct = overlaps or is_direct(model, choice.split, choice.switches)
        self.is_bounded = choice.is_bounded
        self.on_complete = peers.on_complete()
        self.shares = Shares(choice.split, request, is_averaged_at_once=model.reduces_each_backward)

    def __enter__(self) -> BatchGradient:
        if not self._split.is_whole or self._request.scales_own:
            self._earlier.set_aside(self._model.parameters)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.complete()
            return
        self.abandon()
        if not self._split.is_whole:
            count = len(self._split.microbatches)
            error.add_note(f"Wavelet ran this batch as {count} microbatches; microbatches=1 keeps it whole.")
        if self._is_spoiled and self._request.on_spoiled is not None:
            self._request.on_spoiled(error)

    def forward(self, index: int, turns: Turns, guard: AbstractContextManager[Any]) -> Forwarded:
        split, request = self._split, self._request
        microbatch = split.microbatches[index]
        is_last = index == len(split.microbatches) - 1
        if self._overlaps or not split.is_whole:
            clear_cached_weights()  # the forwards would share their nodes
        partial = self._earlier.take_partial() if split.is_forced else {}
        # A loss may change its batch, which a budget may measure again.
        batch = microbatch.batch if self._options.memory_limit is None else move(microbatch.batch, None, copy=True)
        with self._around_loss(index, turns, syncs=is_last) as watcher, guard:
            loss, weight, outputs = run_loss(self._model, self._options, batch)
        outputs = outputs if split.is_whole else without_caches(outputs)
        factor = self.shares.add(Result(microbatch, loss.detach(), self._reported(loss, weight), outputs), weight)
        # The check refuses a backward inside the loss, but any other forward may have run one.
        if split.is_forced or (split.is_whole and request.scales_own):
            self._earlier.scale_own(factor, request.multiplier, partial)
        if is_last:
            for tensor, gradient in request.found():
                self._earlier.add(tensor, gradient)
        if not factor and not self._needs_backward_of_zero(is_last=is_last):
            return Forwarded(None, None, watcher)
        loss = self._scaled(loss, factor)
        graph = Graph(loss) if self.direct or self.on_complete or not split.is_whole else None
        if graph is not None and split.finding is not None:
            self._earlier.set_aside(graph.leaves.values())  # the loss may train tensors outside the model
        has_second_wave = self._overlaps or self._choice.schedule.waves > 1
        return Forwarded(loss, graph, watcher, graph.obstacle() if graph is not None and has_second_wave else "")

    def after_waiting(self) -> None:
        """An overlapping forward may be about to run a backward of its own, which must be weighed by itself."""
        if self._overlaps and self._request.scales_own:
            self._earlier.set_aside(self._model.parameters)

    def last_loss(self, loss: Tensor) -> Tensor:
        self._peers.inspect(loss)
        if self._model.wrappers and self.shares.correction != 1:  # DDP reduces all of .grad, which must be final
            return loss * self.shares.correction
        return loss

    def last_backward(self) -> AbstractContextManager[Any]:
        if self._split.is_whole or self._model.wrappers:
            self.complete()
            self._is_spoiled = True
        return self._peers.last_backward(self.complete)

    def complete(self, tensors: Iterable[Tensor] | None = None) -> None:
        """Bring this batch's gradients to their final scale and add them to the earlier ones; by default all."""
        self._earlier.merge(self.shares.correction, tensors)

    def abandon(self) -> None:
        """Drop the gradients that `complete` has not merged yet."""
        self._earlier.put_back()

    @contextmanager
    def _around_loss(self, index: int, turns: Turns, *, syncs: bool) -> Iterator[Watcher]:
        choice = self._choice
        with ExitStack() as stack:
            for wrapper in () if syncs else self._model.wrappers:
                stack.enter_context(wrapper.no_sync())
            watcher = stack.enter_context(choice.watch(index, turns))
            with nullcontext() if choice.inside is None else choice.inside.forward(), self._peers.forward():
                yield watcher

    def _reported(self, loss: Tensor, weight: float | None) -> float | None:
        """Return the weight that a forward reports: its ``"weight"``, or else its number of cross-entropy targets."""
        is_part = not self._split.is_whole
        if weight is not None or not (self._split.is_reported or self._request.counts_targets):
            return weight
        return num_targets(loss, scaled=is_part or self._request.counts_scaled, waits=True)

    def _needs_backward_of_zero(self, *, is_last: bool) -> bool:
        """Whether a microbatch that counts for nothing must still run its backward, for the other ranks' sake."""
        if self._model.reduces_each_backward or (is_last and self._model.wrappers):
            return True
        # FSDP reduces only the gradients that exist, so a rank with nothing to learn from must still make zeros.
        return self._model.is_sharded and is_last and not self.shares.has_earlier_share()

    def _scaled(self, loss: Tensor, factor: float) -> Tensor:
        if factor != 1:
            loss = weighted(loss, factor)
        multiplier = self._request.multiplier
        return loss if multiplier is None else weighted(loss, multiplier.to(loss.device))


def is_direct(model: Model, split: Split, switches: Switches | None) -> bool:
    """Whether the gradients of large weights are computed apart from autograd, directly into ``.grad``.

    That spares microbatches a temporary for each weight, and a large table the zeros around its used rows.
    """
    if model.communicates:
        return False
    if split.finding is not None:
        return True
    return switches is not None and model.has_large_table and not model.needs_own_backward()
