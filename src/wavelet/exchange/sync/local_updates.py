"""Runs strategies such as local SGD, in which ranks update independently and average their weights periodically.

A trajectory is one sequence of weights that the optimizer updates. A rank has one, or under ``update="neighbour"`` one
for each wave. The runtime makes these calls for each update:

1. `begins`, before the last forward, decides whether the update ends a period.
2. `finish`, after the last backward, lets the strategy change the gradient.
3. `updated`, after the optimizer's step, averages the weights if the period has ended.

During the strategy's warm-up, these calls all-reduce the gradients instead. At a flush, `settle` makes the ranks equal.

An average has two parts. `_start_averaging` sends a header, with this rank's share in the mean and whether it is
``live``, which means that it comes with an update. `_finish_averaging` sends the weights, and merges their means.

A ``flight`` is an average in progress. A ``pattern`` has one flag per parameter, which says whether the parameter has
ever been trained. ``trajectory.fresh`` is the number of upcoming averages to which this rank has changes to contribute.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import product
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch import foreach
from wavelet._utils.text.warnings import ExchangeWarning, warn
from wavelet.devices import num_samples
from wavelet.devices.gradients import Gradients
from wavelet.exchange.algorithms.all_reduce import AllReduce
from wavelet.exchange.algorithms.strategy import Strategy, Trajectory
from wavelet.exchange.buckets import BUCKET_BYTES, BucketLayout
from wavelet.exchange.compression.codecs import codec_of
from wavelet.exchange.exchange import Count, Own
from wavelet.exchange.runtime import ExchangeRuntime, Share
from wavelet.exchange.sync.buffers import AveragedBuffers
from wavelet.exchange.sync.ordered import OrderedAllReduce
from wavelet.exchange.sync.strategy_checks import checked_merge, checked_peers
from wavelet.exchange.sync.weights import Averaging, Weights
from wavelet.exchange.transport.channel import AmongRanks, Channel

# The names of the state that compression keeps for each weight. They are keys in saved states.
_LAST_SYNCED = "weights when all ranks were alike"
_RESIDUAL = "changes that were left out"
# The fields of a trajectory that a saved state holds.
_SAVED = ("period", "updates", "samples", "warmed", "fresh", "kept")


@dataclass
class PendingUpdate:
    """The bookkeeping for a wave's next update."""

    number: int = 0  # The number of its last batch.
    pattern: tuple[bool, ...] = ()  # Which weights have ever been trained.
    warm_up: OrderedAllReduce | None = None  # Set if the update belongs to the warm-up.
    awaits_last_forward: bool = False  # Whether the next forward is its last.
    rate: float = 0.0  # Its largest learning rate.
    samples_so_far: int = 0  # The number of samples that its forwards have seen so far.
    num_samples: int | None = None  # Its number of samples, once its last forward has run.
    ended_period: int | None = None  # The period that it ends, if any.


class LocalUpdates(AmongRanks):
    """Makes local updates, and averages each trajectory with the same trajectory of the other ranks.

    A period counts the updates of one trajectory. The weights are averaged right after its last update, while the other
    waves keep computing. All ranks run the same averages in the same order: trajectory 0, 1, …, then 0 again.

    A rank that reaches a flush keeps joining the averages of ranks that still have data, and contributes what it has
    learned since its last one. Once no rank has data left, a final average makes all weights equal, and a new period
    begins.
    """

    alike = False

    def __init__(self, channel: Channel, strategy: Strategy) -> None:
        super().__init__(channel)
        self._strategy = strategy
        self._name = type(strategy).__name__
        self.max_step_norm = strategy.max_step_norm
        gradients = AllReduce(strategy.group, timeout=strategy.timeout)
        self._warm_up = OrderedAllReduce(gradients, channel) if strategy.warmup else None
        codec = codec_of(strategy.compress)
        self._weights = Weights(channel, codec)
        # As in `Strategy.keeps`, True starts as a copy of the weight, and False as zeros.
        self._compression_state = {} if codec is None else {_LAST_SYNCED: True, _RESIDUAL: False}
        self._keeps = {**strategy.keeps, **self._compression_state}
        self._layouts: dict[tuple[bool, ...], BucketLayout] = {}

    def attach(self, runtime: ExchangeRuntime) -> None:
        super().attach(runtime)
        if self._warm_up is not None:
            self._warm_up.attach(runtime)
        self._buffers = AveragedBuffers(self._runtime.buffers)
        ranks = self._channel.ranks
        notes: dict[str, Any] = {}  # All trajectories share them.
        self._trajectories = [Trajectory(ranks.rank, ranks.size, notes) for _ in range(self._runtime.num_trajectories)]
        self._pending = [PendingUpdate() for _ in self._runtime.weights]
        self._next = 0  # The trajectory that is averaged next.
        self._trained = [False] * len(self._runtime.weights[0])  # Whether each weight has ever been trained.
        self._compared_pattern: tuple[bool, ...] = ()  # The trained weights that the ranks have last compared.
        self._has_state: list[tuple[bool, ...]] = [()] * self._runtime.num_trajectories  # Which weights have state.
        self._forward_since = False  # Whether a forward has run since the last flush.
        self._warned = False

    @property
    def overlaps(self) -> bool:  # type: ignore[override]
        return self._warm_up is None or self._warm_up.overlaps

    def joins(self, wave: int) -> bool:
        # All trajectories end the warm-up together, even if a flush came between their updates.
        return min(trajectory.warmed for trajectory in self._trajectories) < self._strategy.warmup

    def begins(
        self, wave: int, number: int, count: int, numbers: Sequence[float], rate: float, trained: Sequence[bool]
    ) -> Count:
        pending, trajectory = self._pending[wave], self._trajectory(wave)
        pending.rate = rate
        pending.number = number
        pending.awaits_last_forward = True
        pending.warm_up = self._warm_up if self.joins(wave) else None
        if pending.warm_up is not None:
            trajectory.warmed += 1
            return pending.warm_up.begins(wave, number, count, numbers, rate, trained)
        pending.pattern = self._note_trained(trained)
        return self._plan_update(wave, trajectory) or Own(count)

    def skip(self, wave: int) -> None:
        assert self._warm_up is not None
        self._trajectory(wave).warmed -= 1
        self._warm_up.skip(wave)

    @contextmanager
    def backward(self, wave: int) -> Iterator[None]:
        warm_up = self._pending[wave].warm_up
        if warm_up is not None:
            with warm_up.backward(wave):
                yield
        else:
            yield
            self._after_backward(wave)

    def finish(self, wave: int, total: Gradients, share: Share) -> tuple[Gradients, float]:
        """Return the gradients for the update of ``wave``, and the divisor that makes them a mean.

        ``total`` holds this rank's summed gradients, which may be modified. ``share`` is their weight in the mean.
        """
        warm_up = self._pending[wave].warm_up
        if warm_up is not None:
            return warm_up.finish(wave, total, share)
        self._before_update(wave, self._trajectory(wave))
        self._runtime.unscale_gradients(total, wave)
        if type(self._strategy).gradient is Strategy.gradient:  # the strategy leaves gradients alone
            return total, share.size
        self._adjust_gradient(wave, total, share.size or 1.0)
        return total, 1.0

    @torch.no_grad()
    def _adjust_gradient(self, wave: int, total: Gradients, size: float) -> None:
        """Turn the sum into a mean, with zeros for unused weights, and let the strategy change it in place."""
        foreach.div_([gradient for gradient in total if gradient is not None], size)
        weights = self._runtime.weights[wave]
        for index, weight in enumerate(weights):
            if total[index] is None and self._trained[index] and weight.requires_grad:
                total[index] = torch.zeros_like(weight)
        given = (index for index, gradient in enumerate(total) if gradient is not None)
        places = [number for index in given for number in self._weights.places(index)]
        trajectory, parts = self._trajectory(wave), self._weights.cut(total)
        trajectory.rate = self._pending[wave].rate
        trajectory.enter(self._keeps, self._weights.of(wave), places)
        self._strategy.gradient(trajectory, [parts[number] for number in places])

    def numbers(self, wave: int) -> list[float] | None:
        warm_up = self._pending[wave].warm_up
        return None if warm_up is None else warm_up.numbers(wave)

    def updated(self, wave: int) -> None:
        pending, trajectory = self._pending[wave], self._trajectory(wave)
        samples = pending.num_samples
        pending.num_samples = None
        if samples is None:  # an update at a flush has no forward
            samples = self._take_samples(wave)
        if pending.warm_up is None:
            trajectory.samples += samples
            trajectory.rate = pending.rate
            self.apart = True
            self._after_update(wave, trajectory)

    def before_forward(self, wave: int) -> None:
        self._buffers.before_forward(wave)

    def after_forward(self, wave: int, batch: Any) -> None:
        pending = self._pending[wave]
        pending.samples_so_far += num_samples(batch)
        if pending.awaits_last_forward:
            # Later forwards belong to the next update, even if they run before this one.
            pending.num_samples = self._take_samples(wave)
            pending.awaits_last_forward = False
        self._forward_since = True
        self._buffers.after_forward(wave)

    def rewritten(self, index: int) -> None:
        weight_copies = [name for name, is_weight in self._keeps.items() if is_weight]
        if not weight_copies:
            return
        if self.apart and not self._warned:
            self._warned = True
            warn(
                f"weights were modified between synchronizations, and {self._name} assumes that all ranks made the "
                "same change: do so on all ranks, or call engine.flush() first.",
                ExchangeWarning,
            )
        for place, trajectory in enumerate(self._trajectories):
            weights = self._weights.of(self._wave_holding(place, self._runtime.newest_wave()))
            for name, number in product(weight_copies, self._weights.places(index)):
                kept = trajectory.kept[name][number] if name in trajectory.kept else None
                if kept is not None:
                    kept.copy_(weights[number].detach())

    def settle(self) -> int:
        self._buffers.apply_now()
        while self._serve_other_ranks():
            pass
        newest = self._runtime.newest_wave()
        if len(self._trajectories) > 1:  # ranks with more data may have ended on another wave
            newest = self._channel.ranks.of_first(newest)
        for place, trajectory in enumerate(self._trajectories):
            self._average_at_flush(trajectory, self._wave_holding(place, newest))
        self._average_buffers_at_flush()
        if (other := self._channel.ranks.first_that_differs(self._runtime.weights[newest])) is not None:
            raise ValueError(
                f"after a flush rank {other} has other weights than rank 0: merge and close of {self._name} must "
                "leave all ranks with equal weights. If merge is not meant to, set unites = False."
            )
        # Unequal periods would reorder the averages.
        latest = max(trajectory.period for trajectory in self._trajectories)
        for trajectory in self._trajectories:
            trajectory.period = latest
            trajectory.updates = 0
        self._next = 0
        self.apart = self._forward_since = False
        return newest

    def resting_bytes(self) -> int:
        layout = self._layout(self._note_trained(self._requires_grad(0)))
        whole = sum(bucket.nbytes for bucket in layout.buckets)
        warm_up = 0 if self._warm_up is None else self._warm_up.resting_bytes()
        # The profiled steps may precede the first average, so its buckets are counted here.
        return (
            warm_up
            + self._averaging_bytes(whole)
            + self._buffers.averaging_bytes
            + self._channel.ranks.transport_bytes(whole)
        )

    def check_state(self, state: dict[str, Any]) -> None:
        kept, keeps = set(self._strategy.upgrade(state["trajectories"][0])["kept"]), set(self._keeps)
        if kept and kept != keeps:
            raise ValueError(
                f"the state was saved with {sorted(kept)} kept for each weight, and this {self._name} keeps "
                f"{sorted(keeps)}: resume with the original strategy, or load only the weights into a new engine's "
                "model."
            )

    def state_dict(self) -> dict[str, Any]:
        return {
            "trajectories": [{name: getattr(trajectory, name) for name in _SAVED} for trajectory in self._trajectories],
            "notes": self._trajectories[0].notes,
            "numbers": [pending.number for pending in self._pending],
            "seen": [pending.samples_so_far for pending in self._pending],
            "trained": list(self._trained),
            "next": self._next,
            "forward_since": self._forward_since,
            "buffers": self._buffers.state_dict(),
            "warm_up": None if self._warm_up is None else self._warm_up.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for trajectory, saved in zip(self._trajectories, state["trajectories"], strict=True):
            vars(trajectory).update(self._strategy.upgrade(saved))
        self._trajectories[0].notes.clear()
        self._trajectories[0].notes.update(state["notes"])
        for pending, number, seen in zip(self._pending, state["numbers"], state["seen"], strict=True):
            pending.number, pending.samples_so_far = number, seen
        self._trained = list(state["trained"])
        self._compared_pattern = ()
        self._has_state = [()] * len(self._trajectories)
        self._next = state["next"]
        self._forward_since = state["forward_since"]
        self._buffers.load_state_dict(state["buffers"])
        if self._warm_up is not None:
            self._warm_up.load_state_dict(state["warm_up"])

    # These hooks decide which weights are averaged, and when. `Streaming` and `AsyncMessages` override them.

    def _plan_update(self, wave: int, trajectory: Trajectory) -> Count | None:
        """Count an update, and decide if it ends the period. `begins` calls this in the caller's thread."""
        trajectory.updates += 1
        if self._strategy.due(trajectory):
            self._pending[wave].ended_period = trajectory.period
            if self._averages_buffers(trajectory, trajectory.period):
                self._buffers.want(wave)
            trajectory.updates = 0
            trajectory.period += 1
        return None

    def _after_backward(self, wave: int) -> None:
        """Do nothing. `backward` calls this when the last backward before an update has ended."""

    def _before_update(self, wave: int, trajectory: Trajectory) -> None:
        """Create the strategy's state while all ranks still have equal weights. `finish` calls this before a step."""
        place, pattern = wave % len(self._trajectories), self._pending[wave].pattern
        if self._keeps and self._has_state[place] != pattern:
            self._select_weights(trajectory, self._weights.of(self._wave_holding(place, self._runtime.newest_wave())))
            self._has_state[place] = pattern

    def _after_update(self, wave: int, trajectory: Trajectory) -> None:
        """Average the weights if the update has ended a period. `updated` calls this after the optimizer's step."""
        trajectory.fresh = 1  # the next average takes this update's changes
        pending = self._pending[wave]
        period = pending.ended_period
        pending.ended_period = None
        if period is not None:
            flight = self._start_period_average(wave, trajectory, period, pending.pattern, live=True)
            if pending.pattern != self._compared_pattern:
                self._await_header(flight, pending.pattern)
            self._finish_averaging(wave, trajectory, flight)

    def _start_without_update(self, wave: int, trajectory: Trajectory, pattern: tuple[bool, ...]) -> Averaging:
        """Start and count a trajectory's next average. `settle` calls this while other ranks still have data."""
        trajectory.period += 1
        return self._start_period_average(wave, trajectory, trajectory.period - 1, pattern, live=False)

    def _start_period_average(
        self, wave: int, trajectory: Trajectory, period: int, pattern: tuple[bool, ...], *, live: bool
    ) -> Averaging:
        """Start the average of all trained weights that ends a period, with the strategy's numbers in its header."""
        numbers = self._strategy.tell(trajectory, period) if trajectory is self._trajectories[0] else ()
        extras = numbers if live else [0.0] * len(numbers)
        return self._start_averaging(wave, trajectory, period, self._layout(pattern), live=live, extras=extras)

    def _learn(self, flight: Averaging, extras: Tensor) -> None:
        """Pass the strategy the header's extra numbers, summed over the ranks, after an average has been merged."""
        if len(extras):
            self._strategy.learn(self._trajectories[0], extras.tolist())

    def _averaging_bytes(self, whole: int) -> int:
        """Return the peak bytes of averages and their state for `resting_bytes`. ``whole`` is the weights' size."""
        # Compressed changes arrive from every rank. Each is counted at half the size of the weights, as in bf16.
        compressed = whole * self.num_ranks // 2 if self._compression_state else 0
        groups = (self._strategy.peers(self._trajectories[0], period) or () for period in range(self.num_ranks))
        num_other_peers = max(0, *(len(peers) - 1 for peers in groups))
        with_peers = 2 * whole * num_other_peers  # one copy to each, and one from each
        state = whole * len(self._keeps) * len(self._trajectories)
        return whole + compressed + with_peers + state  # One average runs at a time.

    def _layout(self, pattern: tuple[bool, ...]) -> BucketLayout:
        """Return the bucket layout of all weights that were ever trained."""
        if pattern not in self._layouts:
            indexes = [index for index in reversed(range(len(pattern))) if pattern[index]]
            self._layouts[pattern] = BucketLayout(self._runtime.weights[0], indexes, BUCKET_BYTES)
        return self._layouts[pattern]

    # The remaining methods are shared with the subclasses.

    def _start_averaging(
        self,
        wave: int,
        trajectory: Trajectory,
        period: int,
        layout: BucketLayout,
        *,
        live: bool,
        extras: Sequence[float],
        buffers: bool = True,
    ) -> Averaging:
        """Send the next average's header, as `Weights.begin` does. ``buffers`` includes the buffers if they are due."""
        assert trajectory is self._trajectories[self._next]
        self._next = (self._next + 1) % len(self._trajectories)
        number = self._pending[wave].number if live else self._last_number
        with_buffers = buffers and self._buffers.any and self._averages_buffers(trajectory, period)
        share = self._share(trajectory, live=live)
        peers = checked_peers(self._strategy, trajectory, period)
        flight = self._weights.begin(
            wave, number, layout, live=live, share=share, peers=peers, extras=extras, with_buffers=with_buffers
        )
        flight.period = period
        flight.state = self._mixed_state(wave, trajectory, layout)
        if self._compression_state:
            trajectory.begin_to_keep(self._compression_state, self._weights.of(wave), list(layout.places))
            flight.since = trajectory.kept[_LAST_SYNCED], trajectory.kept[_RESIDUAL]
        return flight

    def _mixed_state(self, wave: int, trajectory: Trajectory, layout: BucketLayout) -> Gradients | None:
        """Return the state that the strategy averages instead of the weights, or None if it averages the weights."""
        if not self._strategy.mixes:
            return None
        trajectory.begin_to_keep(self._keeps, self._weights.of(wave), list(layout.places))
        return trajectory.kept[self._strategy.mixes]

    def _averages_buffers(self, trajectory: Trajectory, period: int) -> bool:
        """Return whether this period also averages the buffers.

        The previous mean must have been applied before the next is taken. Waves that share a trajectory can average in
        immediate succession, so they skip some periods.
        """
        waves_per_trajectory = len(self._pending) // len(self._trajectories)
        return trajectory is self._trajectories[0] and period % waves_per_trajectory == 0

    def _await_header(self, flight: Averaging, pattern: tuple[bool, ...]) -> None:
        """Check the header before sending more, because gloo aborts if collectives differ in size."""
        self._weights.await_header(flight)
        self._compared_pattern = pattern

    def _finish_averaging(self, wave: int, trajectory: Trajectory, flight: Averaging) -> None:
        """Send the remaining buckets, wait for the means, and merge them into the weights."""
        self._send_rest(wave, flight)
        means = self._weights.means(flight)
        trajectory.fresh = max(0, trajectory.fresh - 1)
        if not trajectory.fresh:
            trajectory.samples = 0
        self._merge(wave, trajectory, means, closes=False)
        if not self._strategy.unites:  # the ranks still differ, so this one counts in the next average too
            trajectory.fresh = 1
        if flight.buffers is not None:
            self._buffers.arrived(wave, flight.buffers)
        self._learn(flight, self._weights.await_header(flight))

    @torch.no_grad()
    def _merge(self, wave: int, trajectory: Trajectory, means: Gradients | None, *, closes: bool) -> None:
        """Let the strategy merge the means. At a flush they are None if no rank has trained since the last average."""
        self._select_weights(trajectory, self._weights.of(wave), means)
        if trajectory.indexes:
            given = None if means is None else [mean for mean in means if mean is not None]
            checked_merge(self._strategy, trajectory, given, closes=closes)
            if _LAST_SYNCED in trajectory.kept:
                foreach.copy_(trajectory.keep(_LAST_SYNCED), trajectory.weights)
                if closes:
                    foreach.zero_(trajectory.keep(_RESIDUAL))

    @torch.no_grad()
    def _select_weights(
        self, trajectory: Trajectory, weights: Sequence[Tensor], means: Gradients | None = None
    ) -> None:
        """Select for the strategy the weights that have means, or by default all that were ever trained."""
        if means is None:
            trained = (index for index, ever in enumerate(self._trained) if ever)
            indexes = [number for index in trained for number in self._weights.places(index)]
        else:
            indexes = [number for number, mean in enumerate(means) if mean is not None]
        trajectory.enter(self._keeps, weights, indexes)

    def _send_rest(self, wave: int, flight: Averaging) -> None:
        """Send the buckets that have not been sent yet."""
        if not flight.is_sent:
            has_buffers = flight.size > 1 + len(flight.parcel.layout.buckets)  # beyond the header and the weights
            self._weights.complete(flight, wave, self._buffers.packed(flight.share) if has_buffers else None)

    def _serve_other_ranks(self) -> bool:
        """Join the next average without an update of this rank. Return False if no rank has an update."""
        trajectory = self._trajectories[self._next]
        wave = self._wave_holding(self._next, self._runtime.newest_wave())
        pattern = self._note_trained(self._requires_grad(wave))
        flight = self._start_without_update(wave, trajectory, pattern)
        self._await_header(flight, pattern)
        if self._weights.num_live(flight) == 0:
            self._weights.skip(flight)
            return False
        self._finish_averaging(wave, trajectory, flight)
        self._buffers.apply_now()
        return True

    def _average_at_flush(self, trajectory: Trajectory, wave: int) -> None:
        """Average all weights over the ranks that have trained since the last average, if there are any."""
        share = self._share(trajectory, live=False)
        layout = self._layout(self._note_trained(self._requires_grad(wave)))
        flight = self._start_at_flush(wave, layout, share)
        trajectory.fresh = trajectory.samples = 0
        means = None
        if flight is not None:
            if self._strategy.mixes_at_flush:
                flight.state = self._mixed_state(wave, trajectory, layout)
            self._send_rest(wave, flight)
            means = self._weights.means(flight)
        self._merge(wave, trajectory, means, closes=True)

    def _average_buffers_at_flush(self) -> None:
        """Average the buffers over the ranks that ran a forward, since forwards may follow the last average."""
        if not self._buffers.any:
            return
        no_weights = BucketLayout(self._runtime.weights[0], [], 1)
        flight = self._start_at_flush(0, no_weights, float(self._forward_since), buffers=True)
        if flight is not None:
            self._send_rest(0, flight)
            self._weights.means(flight)
            assert flight.buffers is not None
            self._buffers.arrived(0, flight.buffers)
            self._buffers.apply_now()

    def _start_at_flush(
        self, wave: int, layout: BucketLayout, share: float, *, buffers: bool = False
    ) -> Averaging | None:
        """Exchange the header of a final average. Return None if no rank has a share in it."""
        flight = self._weights.begin(wave, self._last_number, layout, live=False, share=share, with_buffers=buffers)
        self._weights.await_header(flight)
        if self._weights.shares(flight) > 0:
            return flight
        self._weights.skip(flight)
        return None

    @property
    def _last_number(self) -> int:
        return max(pending.number for pending in self._pending)

    def _share(self, trajectory: Trajectory, *, live: bool) -> float:
        """Return this rank's coefficient in a mean, which is 0 if it has nothing new."""
        return self._strategy.counts(trajectory) if live or trajectory.fresh else 0.0

    def _take_samples(self, wave: int) -> int:
        """Return and reset the number of samples behind the next update of ``wave``."""
        contributing = [self._pending[wave]] if self._runtime.updates_per_wave else self._pending
        samples = sum(pending.samples_so_far for pending in contributing)
        for pending in contributing:
            pending.samples_so_far = 0
        return samples

    def _note_trained(self, trained: Sequence[bool]) -> tuple[bool, ...]:
        """Return which weights were ever trained. A weight that was frozen midway may still differ between ranks."""
        for index, weight in enumerate(self._runtime.weights[0]):
            if trained[index] and (weight.is_floating_point() or weight.is_complex()):
                self._trained[index] = True
        return tuple(self._trained)

    def _requires_grad(self, wave: int) -> list[bool]:
        return [parameter.requires_grad for parameter in self._runtime.weights[wave]]

    def _trajectory(self, wave: int) -> Trajectory:
        return self._trajectories[wave % len(self._trajectories)]

    def _wave_holding(self, place: int, newest: int) -> int:
        """Return the wave that holds a trajectory's weights while all waves are idle."""
        return place if len(self._trajectories) > 1 else newest
