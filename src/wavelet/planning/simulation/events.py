"""Runs a discrete-event simulation of a task graph, with a separate clock for each rank.

Ranks interact only in exchanges, which happen one after the other. So nothing that a rank does until it is ready
for an exchange depends on that exchange, and the simulation goes from exchange to exchange: every rank moves, in steps
of its own events, until it is ready; then the exchange starts when the last rank is ready and the links are free. Ranks
that are as fast as each other in every iteration behave alike, and are simulated once.

Each task runs on a *lane*, a resource that does one task at a time: the data loader, the network, or one of a rank's
threads of computation. A task has a duration in ``seconds``, and starts once the tasks in its ``after`` have ended.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from wavelet.budget.profile import Contention
from wavelet.planning.simulation.cluster import Cluster, Floats
from wavelet.planning.simulation.dag import COMPUTE, INPUT, Task

Integers = NDArray[np.int64]


@dataclass(frozen=True)
class Happened:
    """The simulation's results. Ranks with equal speeds in every iteration form a group, which is simulated once.

    Args:
        num_ranks: The number of ranks in each group.
        ends: The time at which each update ended, with a row per iteration and a column per group.
        computed: The total compute time up to each update, by iteration and group.
        exposed: The total idle time during exchanges up to each update, by iteration and group.
        exchanges: The start and end times, with a row per exchange.
    """

    num_ranks: Integers
    ends: Floats
    computed: Floats
    exposed: Floats
    exchanges: Floats


def happen(
    tasks: Sequence[Task], cluster: Cluster, contention: Contention, variation: Sequence[float] = ()
) -> Happened:
    """Simulate a task graph on a cluster.

    A rank's compute lanes slow each other down, as in `wavelet.budget.seconds`. An exchange also slows them down,
    by the share of the processor that it takes.

    Args:
        tasks: The graph in topological order. Every iteration must have an update.
        cluster: The cluster, which gives each rank's speed in each iteration.
        contention: The slowdowns from concurrent work, for the lane of the forwards and for all other compute lanes.
        variation: The relative compute times of some batches. Each rank cycles through them in random orders.
    """
    slowdowns = cluster.slowdowns(1 + max(task.iteration for task in tasks))
    if variation:
        passes = np.tile(variation, (cluster.num_ranks, -(-len(slowdowns) // len(variation)), 1))
        drawn = np.random.default_rng(cluster.seed).permuted(passes, axis=2)
        slowdowns *= drawn.reshape(cluster.num_ranks, -1).T[: len(slowdowns)]
    kinds, num_ranks = np.unique(slowdowns, axis=1, return_counts=True)
    return _Events(tasks, cluster, contention, kinds, num_ranks).run()


class _Events:
    """The state of a running simulation. The last axis of a per-rank array has one entry for each group of ranks."""

    def __init__(
        self, tasks: Sequence[Task], cluster: Cluster, contention: Contention, slowdowns: Floats, num_ranks: Integers
    ) -> None:
        count = len(tasks)
        self._count, self._num_ranks, self._slowdowns, self._contention = count, num_ranks, slowdowns, contention
        kinds = slowdowns.shape[1]
        self._iteration = np.array([task.iteration for task in tasks])
        self._seconds = np.array([task.seconds for task in tasks])
        self._is_update = np.array([task.kind == "update" for task in tasks])
        most = max(1, *(len(task.after) for task in tasks))
        # Two rows more than tasks: one that never ends, for a lane that has no task left, and one that always has.
        never, always = count, count + 1
        self._after = np.full((count + 1, most), always)
        self._after[never, 0] = never
        for number, task in enumerate(tasks):
            self._after[number, : len(task.after)] = task.after
        self._ends = np.full((count + 2, kinds), np.inf)
        self._ends[always] = -np.inf
        self._lanes = sorted({task.lane for task in tasks if task.kind != "exchange"})
        self._queues = [
            np.array([*(number for number, task in enumerate(tasks) if task.lane == lane), never])
            for lane in self._lanes
        ]
        self._places = np.zeros((len(self._lanes), kinds), dtype=np.int64)  # in each queue, the task that is next
        self._runs = np.zeros((len(self._lanes), kinds), dtype=bool)
        # What each lane's task still needs, without contention.
        self._seconds_left = np.zeros((len(self._lanes), kinds))
        self._computes = np.array([lane >= COMPUTE for lane in self._lanes])
        self._clock, self._computed, self._exposed = np.zeros(kinds), np.zeros(kinds), np.zeros(kinds)
        self._snapshots = np.zeros((3, slowdowns.shape[0], kinds))
        self._exchanges = [number for number, task in enumerate(tasks) if task.kind == "exchange"]
        self._shares = [
            min(1.0, cluster.cpu_seconds(tasks[number].size) / tasks[number].seconds) if tasks[number].seconds else 0.0
            for number in self._exchanges
        ]
        self._takes_cpu = any(self._shares)
        self._num_scheduled = 0  # the number of exchanges whose times are known
        # The times at which an exchange starts or ends, the network's total busy time until each of them, and the
        # share of the processor that communication takes from then on. The first entry stands for time 0.
        self._moments = np.zeros(2 * len(self._exchanges) + 1)
        self._busy = np.zeros_like(self._moments)
        self._cpu_taken = np.zeros_like(self._moments)

    def run(self) -> Happened:
        for exchange in self._exchanges:
            after = self._after[exchange]
            self._move_until(after)
            self._schedule_exchange(exchange, float(self._ends[after].max()))
        self._move_until(np.array([queue[-2] for queue in self._queues]))
        ends, computed, exposed = self._snapshots
        moments = self._moments[1:].reshape(-1, 2)
        return Happened(self._num_ranks, ends, computed, exposed, moments)

    def _schedule_exchange(self, exchange: int, ready: float) -> None:
        """Fix the start and the end of an exchange, given the time at which the last rank is ``ready``."""
        known = self._num_scheduled
        last = 2 * known
        start = max(ready, self._moments[last])
        end = start + self._seconds[exchange]
        self._ends[exchange] = end
        self._moments[last + 1 : last + 3] = start, end
        self._busy[last + 1 : last + 3] = self._busy[last], self._busy[last] + (end - start)
        self._cpu_taken[last + 1] = self._shares[known]
        self._num_scheduled += 1

    def _move_until(self, after: Integers) -> None:
        """Advance each rank until the tasks in ``after`` have ended on that rank."""
        while True:
            moves = np.isposinf(self._ends[after].max(axis=0))
            if not moves.any():
                return
            self._move(moves)

    def _move(self, moves: NDArray[np.bool_]) -> None:
        """Advance each rank in the mask ``moves`` to its next event."""
        event = np.full_like(self._clock, np.inf)
        for index in range(len(self._lanes)):
            self._start(index, moves, event)
        slow = self._lane_slowdowns(event)
        with np.errstate(invalid="ignore"):
            takes = np.where(self._seconds_left > 0, self._seconds_left * slow, 0.0)
        finish = np.where(self._runs, self._clock + takes, np.inf)
        event = np.where(moves, np.minimum(event, finish.min(axis=0)), self._clock)
        assert np.isfinite(event).all(), "a graph cannot deadlock"
        self._account(event)
        done = self._runs & (finish <= event) & moves
        self._seconds_left -= (event - self._clock) / slow
        self._clock = event
        for index in np.flatnonzero(done.any(axis=1)).tolist():
            self._finish(index, np.flatnonzero(done[index]))

    def _start(self, index: int, moves: NDArray[np.bool_], event: Floats) -> None:
        """Start the next task of lane ``index`` where it is ready. Elsewhere, lower ``event`` to its start time."""
        ranks = np.flatnonzero(moves & ~self._runs[index])
        if not ranks.size:
            return
        tasks = self._queues[index][self._places[index, ranks]]
        ready = self._ready(tasks, ranks)
        now = ready <= self._clock[ranks]
        event[ranks] = np.minimum(event[ranks], np.where(now, np.inf, ready))
        begins, tasks = ranks[now], tasks[now]
        seconds = self._seconds[tasks]
        if self._lanes[index] != INPUT:
            seconds = seconds * self._slowdowns[self._iteration[tasks], begins]
        self._seconds_left[index, begins] = seconds
        self._runs[index, begins] = True

    def _ready(self, tasks: Integers, ranks: Integers) -> Floats:
        """Return when each rank can start its task. Usually all have the same task, which needs only one look-up."""
        if (tasks == tasks[0]).all():
            alike: Floats = self._ends[self._after[tasks[0]]].max(axis=0)
            return alike if ranks.size == alike.size else alike[ranks]
        ready: Floats = self._ends[self._after[tasks, 0], ranks]
        for column in range(1, self._after.shape[1]):
            np.maximum(ready, self._ends[self._after[tasks, column], ranks], out=ready)
        return ready

    def _lane_slowdowns(self, event: Floats) -> Any:
        """Return each lane's present slowdown, and lower ``event`` to the time at which an exchange changes that."""
        others = np.maximum(0, self._runs[self._computes].sum(axis=0) - 1)
        forward, other = (1 + others * (factor - 1) for factor in self._contention)
        slow = np.stack([forward if lane == COMPUTE else other for lane in self._lanes])
        if self._takes_cpu:
            known = 2 * self._num_scheduled + 1
            place = np.searchsorted(self._moments[:known], self._clock, side="right") - 1
            with np.errstate(divide="ignore"):
                slow = slow / (1 - self._cpu_taken[place])
            later = np.append(self._moments[:known], np.inf)[place + 1]
            np.minimum(event, later, out=event)
        slow[~self._computes] = 1.0
        return slow

    def _account(self, event: Floats) -> None:
        """Count the time until each rank's next event as computation or as exposed communication, if it is either."""
        computes = self._runs[self._computes].any(axis=0)
        self._computed += np.where(computes, event - self._clock, 0.0)
        idle = np.flatnonzero(~computes & (event > self._clock))
        if idle.size:
            known = slice(2 * self._num_scheduled + 1)
            before, after = (
                np.interp(moments[idle], self._moments[known], self._busy[known]) for moments in (self._clock, event)
            )
            self._exposed[idle] += after - before

    def _finish(self, index: int, ranks: Integers) -> None:
        tasks = self._queues[index][self._places[index, ranks]]
        self._ends[tasks, ranks] = self._clock[ranks]
        self._places[index, ranks] += 1
        self._runs[index, ranks] = False
        updates = self._is_update[tasks]
        iterations, done = self._iteration[tasks[updates]], ranks[updates]
        for row, values in enumerate((self._clock, self._computed, self._exposed)):
            self._snapshots[row, iterations, done] = values[done]
