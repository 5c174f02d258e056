"""Overlaps weight averaging with computation: each update averages some layers, and each period covers them all.

The schedule here is a `PartialSyncSchedule`, which lists the layers that each update of a period sends. A ``flight`` is
an average in progress, and a ``pattern`` says for each parameter whether it has ever been trained. ``live`` is False on
a rank that has run out of data, and only joins the averages of the other ranks.

`LocalUpdates` calls the hooks of one update in this order, and the first two run in the caller's thread:

1. `_plan_update` starts the average of this update's layers, by sending its header.
2. `before_forward` sends those layers, which then travel during the forward and the backward.
3. `_after_backward` sends the buffers, if they are due.
4. `_before_update` waits for the means and merges them, through `_finish_averaging` and `_learn`.
5. `_after_update` follows the optimizer's step.
"""

import time
from collections import deque
from dataclasses import astuple
from statistics import median
from typing import Any

import torch
from torch import Tensor

from wavelet.exchange.algorithms.strategy import Strategy, Trajectory
from wavelet.exchange.buckets import BucketLayout
from wavelet.exchange.exchange import Count
from wavelet.exchange.partial_sync import PartialSyncPlan, PartialSyncSchedule, Times, pieces_of
from wavelet.exchange.runtime import ExchangeRuntime
from wavelet.exchange.sync.local_updates import LocalUpdates
from wavelet.exchange.sync.weights import Averaging
from wavelet.exchange.transport.channel import Channel


class Streaming(LocalUpdates):
    """Averages the layers that the schedule assigns to each update, and merges the means before that update.

    Args:
        strategy: The user's strategy, whose period must be an integer.
        measures: Whether to plan the schedule from measured times.
        fills: Whether to use idle link time to send layers more than once per period. None does so except on a CPU.
    """

    sends_before_forward = True

    def __init__(self, channel: Channel, strategy: Strategy, *, measures: bool, fills: bool | None) -> None:
        super().__init__(channel, strategy)
        assert isinstance(strategy.period, int)
        self._period_length, self._measures, self._fills = strategy.period, measures, fills
        self._schedules: dict[tuple[Times, tuple[bool, ...]], PartialSyncSchedule] = {}
        self._iteration_seconds: deque[float] = deque(maxlen=4 * self._period_length)
        self._seconds_per_byte: deque[float] = deque(maxlen=64)

    def attach(self, runtime: ExchangeRuntime) -> None:
        super().attach(runtime)
        self._link = self._channel.ranks.link() if self._measures else (0.0, 0.0)
        self._times = {0: Times.by_size(self._runtime.weights[0], self._period_length)}  # Keyed by their first period.
        self._weights.pieces = pieces_of(self._runtime.weights[0])
        self._flights: list[Averaging | None] = [None] * len(self._runtime.weights)
        self._started = [0.0] * len(self._runtime.weights)
        self._had_backward: set[int] = set()  # The waves that have run a backward.

    @property
    def plan(self) -> PartialSyncPlan | None:
        """The plan of the current period, or None if no weight was ever trained."""
        return self.schedule(max(trajectory.period for trajectory in self._trajectories), tuple(self._trained)).plan

    def schedule(self, period: int, trained: tuple[bool, ...]) -> PartialSyncSchedule:
        """Return the schedule of a period for the weights that were ever trained."""
        times = self._times[max(since for since in self._times if since <= period)]
        if (times, trained) not in self._schedules:
            weights = self._runtime.weights[0]
            fill = weights[0].device.type != "cpu" if self._fills is None else self._fills
            self._schedules[times, trained] = PartialSyncSchedule(
                times, weights, trained, self._period_length, fill=fill
            )
        return self._schedules[times, trained]

    def state_dict(self) -> dict[str, Any]:
        times = {str(since): list(astuple(timing)) for since, timing in self._times.items()}
        return {**super().state_dict(), "times": times}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._times = {int(since): Times(*numbers) for since, numbers in state["times"].items()}

    def before_forward(self, wave: int) -> None:
        super().before_forward(wave)
        self._started[wave] = time.perf_counter()
        flight = self._flights[wave]
        if flight is not None:
            with self._runtime.wave_stream(wave), torch.no_grad():
                self._weights.send(flight, wave)

    def _plan_update(self, wave: int, trajectory: Trajectory) -> Count | None:
        pattern = self._pending[wave].pattern
        if trajectory.updates == self._period_length - 1 and self._averages_buffers(trajectory, trajectory.period):
            self._buffers.want(wave)
        flight = self._flights[wave] = self._next_flight(wave, trajectory, pattern, live=True)
        flight.must_be_known, self._compared_pattern = pattern != self._compared_pattern, pattern
        return flight

    def _after_backward(self, wave: int) -> None:
        flight = self._flights[wave]
        assert flight is not None
        self._send_rest(wave, flight)  # sends the buffers, which the forward has changed
        if wave in self._had_backward:  # a wave's first iteration is unusually slow
            self._iteration_seconds.append(time.perf_counter() - self._started[wave])
        self._had_backward.add(wave)

    def _before_update(self, wave: int, trajectory: Trajectory) -> None:
        super()._before_update(wave, trajectory)
        flight, self._flights[wave] = self._flights[wave], None
        assert flight is not None
        if flight.must_be_known:  # At a flush, the runtime has not checked the header.
            self._weights.await_header(flight)
        self._finish_averaging(wave, trajectory, flight)

    def _after_update(self, wave: int, trajectory: Trajectory) -> None:
        # ``fresh`` counts the averages that this rank still has changes for. Sending all layers takes a whole period.
        trajectory.fresh = self._period_length

    def _start_without_update(self, wave: int, trajectory: Trajectory, pattern: tuple[bool, ...]) -> Averaging:
        """Replace `_plan_update` on a rank that is out of data. `settle` calls this while other ranks still train."""
        return self._next_flight(wave, trajectory, pattern, live=False)

    def _next_flight(self, wave: int, trajectory: Trajectory, pattern: tuple[bool, ...], *, live: bool) -> Averaging:
        """Count an update, and start the average of the layers that the schedule assigns to it."""
        period, phase = trajectory.period, trajectory.updates
        ends = phase == self._period_length - 1
        trajectory.period += ends
        trajectory.updates = 0 if ends else phase + 1
        layout = self.schedule(period, pattern).layouts[phase]
        is_first = trajectory is self._trajectories[0]
        extras = self._times_to_share() if is_first and phase == 0 and self._measures else ()
        return self._start_averaging(wave, trajectory, period, layout, live=live, extras=extras, buffers=ends)

    def _averaging_bytes(self, whole: int) -> int:
        """For `resting_bytes`: a schedule may send everything at once, and each wave may have an average in flight."""
        return super()._averaging_bytes(whole) + whole * (len(self._runtime.weights) - 1)

    def _layout(self, pattern: tuple[bool, ...]) -> BucketLayout:
        """Return the layout of all layers, for the final average of `settle` and for `resting_bytes`."""
        return self.schedule(self._trajectories[0].period, pattern).whole

    # Rank 0 measures its times, and sends them in the header of a period's first average, so that all plan alike.

    def _finish_averaging(self, wave: int, trajectory: Trajectory, flight: Averaging) -> None:
        super()._finish_averaging(wave, trajectory, flight)
        buckets = flight.parcel.layout.buckets
        seconds = [flight.seconds[number] for number in range(1, len(buckets) + 1) if number in flight.seconds]
        if seconds:  # use the total, since concurrent collectives finish together
            num_bytes = sum(bucket.nbytes for bucket in buckets)
            self._seconds_per_byte.append((sum(seconds) - len(seconds) * self._link[0]) / num_bytes)

    def _times_to_share(self) -> list[float]:
        """Return the header's extra numbers: 1 followed by rank 0's new times, or zeros if there are none."""
        nothing = [0.0] * 4
        if not self._iteration_seconds or self._channel.ranks.rank != 0:
            return nothing
        per_byte = max(0.0, median(self._seconds_per_byte)) if self._seconds_per_byte else self._link[1]
        times = Times(median(self._iteration_seconds), self._link[0], per_byte)
        before = self._times[max(self._times)]
        if len(self._times) > 1 and not times.differs(before):
            return nothing
        return [1.0, *astuple(times)]

    def _learn(self, flight: Averaging, extras: Tensor) -> None:
        """Adopt the times that `_times_to_share` has put into a header's ``extras``, once its average is merged."""
        has_new_times = len(extras) and extras[0]
        if has_new_times:
            # Other waves may still be in this period, so the new times apply from the next one.
            self._times[flight.period + 1] = Times(*extras[1:].tolist())
            for since in sorted(self._times)[:-2]:
                del self._times[since]
