"""Takes over a model's gradients between the two halves of their all-reduce, and follows the script's step.

1. `ExactWaves.receive` ends a backward. One small all-reduce gives each gradient's norm, and the all-gather starts. So
   all collectives are inside the backward, as DDP's are.
2. Each ``.grad`` is then withheld until its bucket is needed. `rules.py` lists what does not need it.
3. The optimizer's step is deferred too, which withholds the weights and their state; see `steps.py`.
4. The next forward finishes each bucket at the first use of one of its weights, and any others before the backward.
"""

import weakref
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from multiprocessing.util import Finalize
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from wavelet._utils._torch import self_tests
from wavelet._utils._torch.lookups import updating_on_lookup
from wavelet._utils._torch.optimizers import redirecting_steps
from wavelet._utils._torch.patches import Patch
from wavelet._utils.fork import quiet_before_fork
from wavelet._utils.text.warnings import users_frame
from wavelet.exact_waves import norms, rules  # noqa: F401  (the rules register themselves)
from wavelet.exact_waves.arrival import Arrival, ArrivingGradient, undisturbed
from wavelet.exact_waves.counts import WaveCounts
from wavelet.exact_waves.steps import obstacle_in, step_or_defer, with_groups
from wavelet.exchange.errors import ExchangeError
from wavelet.exchange.sync.halves import Scattered
from wavelet.exchange.transport.transfer import Peering, Transfer

_open: weakref.WeakSet[ExactWaves] = weakref.WeakSet()


class ExactWaves:
    """The waves of one model on one rank. Withheld tensors keep this object alive, so they get their update anyway.

    Args:
        weights: The model's parameters, to which the indexes of slots refer.
        counts: Where the steps count.
        is_borrowed: Whether the buckets are DDP's, so that a gradient which the script keeps needs a copy.
    """

    def __init__(self, weights: Sequence[Tensor], peering: Peering, counts: WaveCounts, *, is_borrowed: bool) -> None:
        self.counts = counts
        self._weights, self._peering, self._is_borrowed = weights, peering, is_borrowed
        self._ids = set(map(id, weights))
        self._arrivals: list[Arrival] = []  # those of the last exchange that have not been finished
        self._nbytes = 0  # of the last exchange, until a forward has counted it
        self._cause = ""  # why the first of its buckets was finished before a forward
        self._obstacle = "the optimizer is not known before the first step"  # why the next exchange cannot wait
        self._lookups = ExitStack()
        self._transfers: list[Transfer] = []
        # The other ranks need this rank's shards even if its script ends without using the weights again. Unlike
        # `weakref.finalize`, this also runs at the end of a process that multiprocessing has forked.
        Finalize(self, _deliver, (self._transfers,), exitpriority=0)
        patches = ExitStack()
        patches.enter_context(_STEPS.applied())
        patches.enter_context(norms.NORMS_BY_SHARDS.applied())
        self._remove_patches = weakref.finalize(self, patches.close)
        _open.add(self)
        quiet_before_fork(self)

    def receive(self, buckets: Sequence[Scattered]) -> None:
        """Start the all-gather of buckets in the order of the forward. All ranks must call this.

        Each slot's weight must have a gradient that is a view of that slot, or none.

        Raises:
            ExchangeError: Another rank has died, or has not answered in time.
        """
        self._count_step()  # unless a forward has
        places = [(halved, slot) for halved, slots in buckets for slot in slots]
        cuts = [[min(max(cut, slot.start), slot.end) - slot.start for cut in halved.cuts] for halved, slot in places]
        with undisturbed():  # once the other ranks get this gradient, this rank must not lose it
            values = [halved.flat[slot.start : slot.end] for halved, slot in places]
            own_norms = norms.shard_norms(values, cuts, self._peering)
            with self.counts.waiting():
                by_shard = self._peering.summed(own_norms).T.tolist()
            self._transfers[:] = [halved.gather() for halved, _ in buckets]
            facts = zip(map(norms.joined, by_shard), cuts, strict=True)
            for (halved, slots), transfer in zip(buckets, self._transfers, strict=True):
                wait = partial(self._wait_for, transfer)
                arrival = Arrival(wait, halved.flat.nbytes, self._note_end, is_borrowed=self._is_borrowed)
                self._arrivals.append(arrival)
                for slot, (norm, own_cuts) in zip(slots, facts, strict=False):
                    if (gradient := self._weights[slot.index].grad) is not None:
                        norms.remember_cuts(gradient, own_cuts)
                        arrival.withhold_gradient(gradient, ArrivingGradient(arrival, gradient.data, norm))
            self._begin_waiting()

    def begin_forward(self) -> None:
        """Count the last exchange, as a forward begins."""
        self.counts.note_forward()
        self._count_step()

    def note_cause(self, cause: str) -> None:
        """Note why buckets of the last exchange are about to be finished, unless an earlier cause is known."""
        self._cause = self._cause or cause

    def finish(self, cause: str = "") -> None:
        """Finish all buckets. That must be done before the next backward.

        Raises:
            ExchangeError: Another rank has died, or has not answered in time.
        """
        self.note_cause(cause)
        for arrival in list(self._arrivals):
            arrival.finish()

    def wait_until_idle(self) -> None:
        """Finish before a fork, whose child would wait for a transfer that only its parent receives."""
        self.finish("the process has forked, as a loader does for its workers")

    def close(self) -> None:
        """Finish what can be finished, and leave the optimizers alone from now on."""
        with suppress(ExchangeError):  # the weights that lack their update say so when they are used
            self.finish()
        self._remove_patches()
        _open.discard(self)

    def _begin_waiting(self) -> None:
        self._nbytes, self._cause = sum(arrival.nbytes for arrival in self._arrivals), ""
        if not self._arrivals:
            self.counts.obstacle = "only embeddings are trained, whose rows are exchanged within the backward"
            return
        self._lookups.enter_context(updating_on_lookup(partial(self.finish, "compiled or traced code has run")))
        if broken := self_tests.obstacle(self_tests.EXACT_WAVES):
            self._stop_for(broken)
        elif self._obstacle:  # the optimizer may get these gradients from a closure, after its hooks
            self.finish(self._obstacle)
        self._obstacle = ""

    def _count_step(self) -> None:
        if self._nbytes:
            self.counts.count_step("" if self._is_mostly_pending() else self._cause)
            self._nbytes = 0

    def _wait_for(self, transfer: Transfer) -> None:
        with self.counts.waiting():
            transfer.wait()

    def _is_mostly_pending(self) -> bool:
        return 2 * sum(arrival.nbytes for arrival in self._arrivals) > self._nbytes

    def _note_end(self, arrival: Arrival) -> None:
        if arrival.failure is None:
            self._arrivals.remove(arrival)
        if arrival.failure is not None or not self._arrivals:
            self._lookups.close()
        if self._nbytes and not self._is_mostly_pending():
            frame, _ = users_frame()
            line = f"{frame.f_code.co_filename}:{frame.f_lineno}"
            self.note_cause(f"code between two steps has used the gradients or the weights, at {line}")
            self.counts.obstacle = self._cause

    def _stop_for(self, obstacle: str) -> None:
        self._obstacle = obstacle
        self.finish(obstacle)
        self.counts.warn_of(obstacle)

    def _has_any(self, weights: Iterable[Tensor]) -> bool:
        return not self._ids.isdisjoint(map(id, weights))

    @staticmethod
    def redirect_step(optimizer: Optimizer, closure: Any) -> tuple[Optimizer, Callable[[], Any]] | None:
        """Give torch an optimizer without weights, whose closure makes the real step after the script's own."""
        weights = [weight for group in optimizer.param_groups for weight in group["params"]]
        involved = [waves for waves in _open if waves._has_any(weights)]
        if not involved:
            return None
        if obstacle := obstacle_in(optimizer):
            for waves in involved:
                waves._stop_for(obstacle)
            return None

        def note_cause(cause: str) -> None:
            for waves in involved:
                waves.note_cause(cause)

        def step() -> Any:
            loss = None if closure is None else closure()
            step_or_defer(optimizer, note_cause)
            return loss

        return with_groups(optimizer, []), step


def _deliver(transfers: Sequence[Transfer]) -> None:
    with suppress(ExchangeError):
        for transfer in transfers:
            transfer.wait()


def _install(stack: ExitStack) -> None:
    stack.enter_context(redirecting_steps(ExactWaves.redirect_step))


_STEPS = Patch("steps", _install)
