"""Takes over a model's gradients between the two halves of their all-reduce, and follows the script's step.

1. `ExactWaves.receive` ends a backward. One small all-reduce gives each gradient's norm, and the all-gather starts. So
   all collectives are inside the backward, as DDP's are.
2. Each ``.grad`` is then withheld until its bucket is needed. `rules.py` lists what does not need it.
3. The optimizer's step is deferred too, which withholds the weights and their state; see `steps.py`.
4. The next forward finishes each bucket at the first use of one of its weights, and any others before the backward.

If another rank dies meanwhile, training ends with an error, but the weights can be read and saved.
"""

import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from multiprocessing.util import Finalize
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch import self_tests
from wavelet._utils._torch.compiler import is_in_compiled_function
from wavelet._utils._torch.lookups import updating_on_lookup
from wavelet._utils._torch.optimizers import redirecting_steps
from wavelet._utils._torch.patches import Patch
from wavelet._utils.fork import quiet_before_fork
from wavelet._utils.text.warnings import ExchangeWarning, users_frame, warn
from wavelet.exact_waves import norms, rules  # noqa: F401  (the rules register themselves)
from wavelet.exact_waves.arrival import Arrival, ArrivingGradient, gradient_behind, lost_update, undisturbed
from wavelet.exact_waves.counts import WaveCounts
from wavelet.exact_waves.layers import WeightLayers
from wavelet.exact_waves.leaving import delivering_before_exit
from wavelet.exact_waves.steps import obstacle_in, step_or_defer, with_groups
from wavelet.exchange.errors import ExchangeError
from wavelet.exchange.sync.halves import Scattered
from wavelet.exchange.transport.transfer import Peering, Transfer

_COMPILED = "compiled or traced code has run"
_open: weakref.WeakSet[ExactWaves] = weakref.WeakSet()


class ExactWaves:
    """The waves of one model on one rank. Withheld tensors keep this object alive, so they get their update anyway.

    Args:
        weights: The model's parameters, to which the indexes of slots refer.
        counts: Where the steps count.
        is_borrowed: Whether the buckets are DDP's, so that a gradient which the script keeps needs a copy.
        model: The module that has the weights.
    """

    def __init__(
        self,
        weights: Sequence[Tensor],
        peering: Peering,
        counts: WaveCounts,
        *,
        is_borrowed: bool,
        model: nn.Module,
    ) -> None:
        self.counts = counts
        self._weights, self._peering, self._is_borrowed = weights, peering, is_borrowed
        self._ids = set(map(id, weights))
        self._layers = WeightLayers(weights, model)
        self._arrivals: list[Arrival] = []  # those of the last exchange that have not been finished
        self._nbytes = 0  # of the last exchange, until it has been counted
        self._has_met_forward = False  # whether a forward has begun since that exchange
        self._cause = ""  # why the first of its buckets was finished before a forward
        self._obstacle = "the optimizer is not known before the first step"  # why the next exchange cannot wait
        self._failed: list[Arrival] = []
        self._must_refuse_step = False  # whether the next step would lack gradients that have been lost
        self._lookups, self._leaving = ExitStack(), ExitStack()
        self._transfers: list[Transfer] = []
        # The other ranks need this rank's shards even if its script ends without using the weights again. Unlike
        # `weakref.finalize`, this also runs at the end of a process that multiprocessing has forked.
        Finalize(self, _deliver_at_exit, (self._transfers, self._leaving), exitpriority=0)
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
        self._count_step()  # unless the use of its buckets has
        places = [(halved, slot) for halved, slots in buckets for slot in slots]
        cuts = [[min(max(cut, slot.start), slot.end) - slot.start for cut in halved.cuts] for halved, slot in places]
        with undisturbed(), ExitStack() as leaving:  # once the others get this gradient, this rank must keep it
            leaving.enter_context(delivering_before_exit(partial(_deliver_from_thread, self._transfers)))
            values = [halved.flat[slot.start : slot.end] for halved, slot in places]
            own_norms = norms.shard_norms(values, cuts, self._peering)
            with self.counts.waiting():
                by_shard = self._peering.summed(own_norms).T.tolist()
            self._transfers[:] = [halved.gather() for halved, _ in buckets]
            arrival_of = self._expect(buckets)
            for (_, slot), shards, own_cuts in zip(places, by_shard, cuts, strict=True):
                if (gradient := self._weights[slot.index].grad) is not None:
                    arrival = arrival_of[slot.index]
                    norms.remember_cuts(gradient, own_cuts)
                    arrival.withhold_gradient(gradient, ArrivingGradient(arrival, gradient.data, norms.joined(shards)))
            if self._arrivals:
                self._leaving.push(leaving.pop_all())
            self._begin_waiting()

    def begin_forward(self) -> None:
        """Note that a forward begins, which may hide the last exchange."""
        self.counts.note_forward()
        self._has_met_forward = self._is_mostly_pending()
        if not self._has_met_forward:
            self._count_step()

    def note_cause(self, cause: str) -> None:
        """Note why buckets of the last exchange are about to be finished, unless an earlier cause is known."""
        self._cause = self._cause or cause

    def finish(self, cause: str = "") -> None:
        """Finish all buckets. That must be done before the next backward.

        Raises:
            ExchangeError: Another rank has died, or has not answered in time.
        """
        self._settle(cause)
        if self._failed:
            self._raise_failure()

    def wait_until_idle(self) -> None:
        """Finish before a fork, whose child would wait for a transfer that only its parent receives."""
        self._settle("the process has forked, as a loader does for its workers")

    def close(self) -> None:
        """Finish what can be finished, and leave the optimizers alone from now on."""
        self._settle()
        self._remove_patches()
        _open.discard(self)

    def _expect(self, buckets: Sequence[Scattered]) -> dict[int, Arrival]:
        """Return the arrival for each weight's index. A layer that spans buckets arrives with the last of them."""
        last_of = {self._layers.of(slot.index): number for number, (_, slots) in enumerate(buckets) for slot in slots}
        members: dict[int, list[tuple[int, int, Transfer]]] = defaultdict(list)
        for (halved, slots), transfer in zip(buckets, self._transfers, strict=True):
            for slot in slots:
                nbytes = (slot.end - slot.start) * halved.flat.itemsize
                members[last_of[self._layers.of(slot.index)]].append((slot.index, nbytes, transfer))
        arrival_of = {}
        for number in sorted(members):
            indexes, sizes, transfers = zip(*members[number], strict=True)
            wait = partial(self._wait_for, list(dict.fromkeys(transfers)))
            self._arrivals.append(Arrival(wait, sum(sizes), self._note_end, is_borrowed=self._is_borrowed))
            arrival_of.update(dict.fromkeys(indexes, self._arrivals[-1]))
        return arrival_of

    def _begin_waiting(self) -> None:
        self._nbytes, self._cause = sum(arrival.nbytes for arrival in self._arrivals), ""
        self._has_met_forward = False
        if not self._arrivals:
            self.counts.obstacle = "only embeddings are trained, whose rows are exchanged within the backward"
            return
        self._lookups.enter_context(updating_on_lookup(self._settle_for_compiler))
        if broken := self_tests.obstacle(self_tests.EXACT_WAVES):
            self._stop_for(broken)
        elif is_in_compiled_function():  # whose rest would be traced with withheld gradients
            self.finish("the backward has run inside a compiled function")
        elif self._obstacle:  # the optimizer may get these gradients from a closure, after its hooks
            self.finish(self._obstacle)
        self._obstacle = ""

    def _settle(self, cause: str = "") -> None:
        """Finish all buckets, without an error for those that are lost."""
        self.note_cause(cause)
        for arrival in list(self._arrivals):
            arrival.finish()

    def _settle_for_compiler(self) -> None:
        """A forward whose compiled code needs most of the weights at once has hidden nothing."""
        is_in_forward, self._has_met_forward = self._has_met_forward, False
        if is_in_forward:
            self._cause = _COMPILED
        self._settle(_COMPILED)
        if is_in_forward:
            self._count_step()

    def _count_step(self) -> None:
        if self._nbytes:
            has_overlapped = self._has_met_forward or self._is_mostly_pending()
            self._nbytes, self._has_met_forward = 0, False
            self.counts.count_step("" if has_overlapped else self._cause)

    def _wait_for(self, transfers: Sequence[Transfer]) -> None:
        with self.counts.waiting():
            for transfer in transfers:
                transfer.wait()

    def _is_mostly_pending(self) -> bool:
        return 2 * sum(arrival.nbytes for arrival in self._arrivals) > self._nbytes

    def _note_end(self, arrival: Arrival) -> None:
        self._arrivals.remove(arrival)
        if not self._arrivals:
            self._lookups.close()
            self._leaving.close()
        if arrival.failure is not None:
            self._failed.append(arrival)
            if len(self._failed) == 1:
                self._end_training()
        elif self._nbytes and not self._is_mostly_pending():
            if self._has_met_forward:
                self._count_step()
                return
            frame, _ = users_frame()
            line = f"{frame.f_code.co_filename}:{frame.f_lineno}"
            self.note_cause(f"code between two steps has used the gradients or the weights, at {line}")
            self.counts.obstacle = self._cause

    def _end_training(self) -> None:
        """Give each layer its last whole update, and say which layers lack the latest."""
        self._must_refuse_step, self._nbytes = True, 0
        self._settle()
        for weight in self._weights:
            if gradient_behind(weight.grad) is not None:  # or ``model.cpu()`` would raise before a save
                weight.grad = None
        behind = set().union(*(arrival.behind for arrival in self._failed))
        names = [self._layers.name_of(index) for index, weight in enumerate(self._weights) if id(weight) in behind]
        if names and isinstance(failure := self._failed[0].failure, ExchangeError):
            warn(
                f"these weights and their optimizer state are one step behind, since their last gradient has not "
                f"arrived: {', '.join(names)}. The model can still be saved. The cause: {failure}",
                ExchangeWarning,
            )

    def _raise_failure(self) -> None:
        failure = self._failed[0].failure
        assert failure is not None
        raise lost_update(failure) from failure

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
        for waves in involved:
            if waves._must_refuse_step:
                waves._must_refuse_step = False  # the script may go on with another wrapper
                waves._raise_failure()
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
    for transfer in transfers:
        with suppress(ExchangeError):
            transfer.wait()


def _deliver_from_thread(transfers: Sequence[Transfer]) -> None:
    with undisturbed():  # a backward may be about to start them
        _deliver(transfers)


def _deliver_at_exit(transfers: Sequence[Transfer], leaving: ExitStack) -> None:
    with leaving:
        _deliver(transfers)


def _install(stack: ExitStack) -> None:
    stack.enter_context(redirecting_steps(ExactWaves.redirect_step))


_STEPS = Patch("steps", _install)
