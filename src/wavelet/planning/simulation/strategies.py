"""Builds the task graph of each distributed training strategy.

*Naive*: everything one after the other. *Wait-free backpropagation* (Zhang et al., "Poseidon", 2017), as DDP does it:
gradients leave in buckets while the backward goes on, and the next batch is fetched meanwhile. *The default*: the
actions of the engine's own schedule, with buckets leaving during the last backward. *Asynchronous waves*: as DDP, and
up to K batches compute beside each other; on the fast path, one computes while the others exchange and update.
*Exact waves*: as the default, but the second half of the all-reduce travels during the next forward.
*Local SGD*: each rank alone, the mean of the weights every H iterations.
*DreamDDP* (Tang et al., 2026): each iteration some of the layers' weights, beside the backward.

The graph is a ``dag``, whose methods add tasks and return their indexes, on which later tasks can depend. A *lane* runs
one task at a time. A ``workload`` is a measured batch: its layers' times and gradient sizes, its schedule, and each
microbatch's share of the time. ``bucket.left`` is the number of layers that the backward must finish to fill a bucket.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from itertools import pairwise

import torch

from wavelet import exchange
from wavelet.budget.interlock import Interlock
from wavelet.exchange.buckets import LEAST_BYTES, NUM_BUCKETS, NUM_BUCKETS_IN_HALVES
from wavelet.exchange.compression.codecs import codec_of
from wavelet.exchange.compression.gradients import Coarse
from wavelet.exchange.partial_sync import MARGIN, least_bytes, partial_sync
from wavelet.planning.simulation.cluster import Cluster
from wavelet.planning.simulation.dag import COMPUTE, Dag, SimulatedBucket, Task, TaskKind, make_buckets
from wavelet.planning.simulation.layers import Layers
from wavelet.planning.simulation.workload import Workload

Build = Callable[[Dag, int], None]
Mix = Callable[[Dag, int, float, Iterable[int]], int]
"""Adds an exchange of weights to a graph, given the iteration, the bytes and the tasks to wait for.

It returns the index of the new task.
"""

DEFAULT = "Wavelet default"
EXACT_WAVES = "overlap_forward"

MAX_PERIOD = 1000
"""The longest synchronization period, which is limited because every iteration of two periods is simulated."""

_NUM_PACKED = 2**16
"""The number of values that are compressed to measure a compression ratio. It makes the padding negligible."""


@dataclass(frozen=True)
class SimulatedStrategy:
    """A training strategy, as the simulator models it.

    Args:
        name: The strategy's name in tables.
        build: A function that adds the tasks of a given number of iterations to a graph.
        waves: The number of batches that a rank has in flight at once.
        period: The number of iterations after which the pattern of exchanges repeats.
        of_weights: Whether ranks exchange weights instead of gradients, and make local updates in between.
        waits: Whether ranks wait for each exchange. Otherwise a slow exchange delays only the next exchange.
    """

    name: str
    build: Build
    waves: int = 1
    period: int = 1
    of_weights: bool = False
    waits: bool = True

    def tasks(self, layers: Layers, cluster: Cluster, num_iterations: int) -> list[Task]:
        """Return the task graph of ``num_iterations`` iterations."""
        dag = Dag(layers, cluster)
        self.build(dag, num_iterations)
        return dag.tasks


def naive() -> SimulatedStrategy:
    """Model training without any overlap: input, copy, forward, backward, one all-reduce, and the update."""

    def build(dag: Dag, num_iterations: int) -> None:
        last: list[int] = []
        for number in range(num_iterations):
            forward_done = dag.forward(number, dag.fetch(number, last))
            backward_done = dag.backward(number, forward_done, ())
            buckets = make_buckets(dag.layers, math.inf)
            arrived = dag.exchanges(
                number, [bucket._replace(left=dag.layers.num_layers) for bucket in buckets], backward_done
            )
            last = [dag.update(number, [backward_done[dag.layers.num_layers], *arrived])]

    return SimulatedStrategy("naive", build)


def wait_free(bucket_bytes: float) -> SimulatedStrategy:
    """Model DDP, which all-reduces each bucket as soon as the backward has filled it, and then updates."""

    def build(dag: Dag, num_iterations: int) -> None:
        buckets = make_buckets(dag.layers, bucket_bytes)
        prefetcher = _Prefetcher(dag)
        for number in range(num_iterations):
            forward_done = prefetcher.forward(number)
            backward_done = dag.backward(number, forward_done, [bucket.left for bucket in buckets])
            arrived = dag.exchanges(number, buckets, backward_done)
            prefetcher.after = [dag.update(number, [backward_done[dag.layers.num_layers], *arrived])]

    return SimulatedStrategy("DDP", build)


def default(workload: Workload, bucket_bytes: float) -> SimulatedStrategy:
    """Model the synchronous runtime's schedule for a workload. Simulate it with that workload's layers.

    The layers' times are wall time with all waves at work, so one lane runs them. A layer's gradient is complete
    when the backwards that follow the last forward have left it. Used embedding rows follow the last bucket.
    """
    passes, last_share = _passes_of(workload)

    def build(dag: Dag, num_iterations: int) -> None:
        layers, buckets = dag.layers, _dense_buckets(workload, bucket_bytes)
        prefetcher = _Prefetcher(dag)
        for number in range(num_iterations):
            last = [*prefetcher.fetched(number), *prefetcher.after]
            for kind, share in passes:
                last = [dag.add(kind, number, COMPUTE, share * sum(getattr(layers, kind)), last)]
            prefetcher.forwards += last
            backward_done = dag.backward(number, last[0], [bucket.left for bucket in buckets], share=last_share)
            last = [backward_done[layers.num_layers], *dag.exchanges(number, buckets, backward_done)]
            prefetcher.after = [dag.update(number, _exchange_rows(dag, number, workload, last))]

    return SimulatedStrategy(DEFAULT, build)


def exact_waves(workload: Workload, bucket_bytes: float) -> SimulatedStrategy:
    """Model the default with ``AllReduce(overlap_forward=True)``. Simulate it with the workload's layers.

    The last backward hides each bucket's reduce-scatter. The all-gathers follow in the opposite order, and the first
    forward of the next batch updates each bucket when it reaches that bucket's first layer.
    """
    ((_, first_share), *later_passes), last_share = _passes_of(workload)

    def build(dag: Dag, num_iterations: int) -> None:
        layers, buckets = dag.layers, _dense_buckets(workload, bucket_bytes, NUM_BUCKETS_IN_HALVES)
        # The layers before the first bucket come first, with the update of the embeddings that are sent by rows.
        edges = [0, *(layers.num_layers - bucket.left for bucket in reversed(buckets)), layers.num_layers]
        updates = [layers.update * bucket.size / layers.size for bucket in reversed(buckets)]
        updates.insert(0, max(0.0, layers.update - sum(updates)))
        prefetcher = _Prefetcher(dag)
        arrivals: list[list[int]] = [[] for _ in updates]  # for each update, the tasks that it waits for
        for number in range(num_iterations):
            last = prefetcher.fetched(number)
            for (start, end), seconds, arrived in zip(pairwise(edges), updates, arrivals, strict=True):
                if number:
                    last = [dag.add("update", number - 1, COMPUTE, seconds, [*last, *arrived])]
                last = [dag.add("forward", number, COMPUTE, first_share * sum(layers.forward[start:end]), last)]
            for kind, share in later_passes:
                last = [dag.add(kind, number, COMPUTE, share * sum(getattr(layers, kind)), last)]
            prefetcher.forwards += last
            backward_done = dag.backward(number, last[0], [bucket.left for bucket in buckets], share=last_share)
            scattered = [dag.half_exchange(number, bucket.size, [backward_done[bucket.left]]) for bucket in buckets]
            summed = _exchange_rows(dag, number, workload, [backward_done[layers.num_layers], *scattered[-1:]])
            arrivals = [summed, *([dag.half_exchange(number, bucket.size, summed)] for bucket in reversed(buckets))]
        dag.update(num_iterations - 1, arrivals[-1])

    return SimulatedStrategy(EXACT_WAVES, build)


def _passes_of(workload: Workload) -> tuple[list[tuple[TaskKind, float]], float]:
    """Return each pass up to the last forward with its share of the batch, and the share of the backwards after it."""
    actions = [action for action in workload.schedule.actions if action.kind != "weights"]
    kinds: list[TaskKind] = ["forward" if action.kind == "forward" else "backward" for action in actions]
    shares = [sum(workload.shares[index] for index in (action.microbatch, *action.joins)) for action in actions]
    tail = 1 + max(place for place, kind in enumerate(kinds) if kind == "forward")
    return list(zip(kinds[:tail], shares, strict=False)), sum(shares[tail:])


def fast_waves(workload: Workload, num_waves: int, bucket_bytes: float, *, predicts: bool = False) -> SimulatedStrategy:
    """Model an asynchronous rule whose ``overlap`` is ``"exchange"``. Simulate it with the workload's layers.

    One wave computes at a time. It sends nothing before its backward has ended, and updates beside the next wave.

    Args:
        workload: A batch as measured under the default, synchronous rule.
        predicts: Whether the waves divide each batch, and all but the last send a coarse gradient for a prediction.
            The time that packing it takes is left out.
    """
    num_parts = num_waves if predicts else 1

    def build(dag: Dag, num_iterations: int) -> None:
        buckets, coarse_share = _dense_buckets(workload, bucket_bytes), _coarse_share(dag.cluster.num_ranks)
        prefetcher = _Prefetcher(dag)
        updates: list[int] = []
        for turn in range(num_iterations * num_parts):
            number, part = divmod(turn, num_parts)
            fetched = prefetcher.fetched(number) if part == 0 else []
            free = [updates[turn - num_waves]] if turn >= num_waves else []
            forward_done = dag.add("forward", number, COMPUTE, sum(dag.layers.forward) / num_parts, [*fetched, *free])
            if part == 0:
                prefetcher.forwards.append(forward_done)
            last = list(dag.backward(number, forward_done, (), share=1 / num_parts).values())
            sent_share = coarse_share if part < num_parts - 1 else 1.0
            if predicts:  # the batch's sum is formed in the wave's turn
                last += updates[-1:]
            for bucket in buckets:
                last = [dag.exchange(number, sent_share * bucket.size, last)]
            last = _exchange_rows(dag, number, workload, last)
            updates.append(dag.update(number, [*last, *updates[-1:]], lane=COMPUTE + 1))

    return SimulatedStrategy(f"Wavelet (K={num_waves})", build, waves=num_waves)


def _dense_buckets(workload: Workload, bucket_bytes: float, fewest: int = NUM_BUCKETS) -> list[SimulatedBucket]:
    """Return the engine's buckets, which leave out the embeddings that are sent by rows."""
    layers, by_rows = workload.layers, {embedding.layer for embedding in workload.embeddings}
    dense = replace(layers, bytes=tuple(0 if layer in by_rows else size for layer, size in enumerate(layers.bytes)))
    return make_buckets(dense, min(bucket_bytes, max(dense.size / fewest, LEAST_BYTES)))


def _exchange_rows(dag: Dag, iteration: int, workload: Workload, after: list[int]) -> list[int]:
    """Exchange each embedding's mask and then its used rows. Return what the update waits for."""
    used = workload.gradient_bytes(dag.cluster.num_ranks)
    for embedding in workload.embeddings:
        mask = dag.exchange(iteration, embedding.num_rows, after)
        after = [dag.exchange(iteration, used[embedding.layer], [mask])]
    return after


def _coarse_share(num_ranks: int) -> float:
    """Return the size of a prediction's gradient relative to one in float32."""
    coarse, numbers = Coarse(num_ranks), torch.ones(_NUM_PACKED)
    return coarse.pack(numbers, coarse.largest(numbers)).nbytes / numbers.nbytes


def waves(num_waves: int, bucket_bytes: float, interlock: Interlock | None = None) -> SimulatedStrategy:
    """Model staggered waves, in which each forward runs beside the backwards of earlier batches.

    Forwards, exchanges and updates each keep the order of the batches.

    Args:
        num_waves: The number of batches in flight.
        interlock: The layers at which a forward waits for earlier batches, or None if it never waits.
    """

    def build(dag: Dag, num_iterations: int) -> None:
        last = dag.layers.num_layers
        buckets = make_buckets(dag.layers, bucket_bytes)
        gates = {1} if interlock is None else {1, *interlock.gates()}
        watched = {position for entry in interlock.entries for position in entry} if interlock else set()
        ends = {bucket.left for bucket in buckets} | {position for position in watched if 0 < position <= last}
        prefetcher = _Prefetcher(dag)
        reached: list[dict[int, int]] = []  # for each batch, the task with which it reaches a position
        for number in range(num_iterations):
            free = [reached[number - num_waves][last + 1]] if number >= num_waves else []
            forward_done = -1
            for block, end in pairwise([*sorted(gates), last + 1]):
                entry = interlock.entries[block - 1] if interlock is not None else ()
                before = [
                    reached[number - back][position] for back, position in enumerate(entry, start=1) if back <= number
                ]
                first = prefetcher.fetched(number) + free if block == 1 else [forward_done]
                seconds = sum(dag.layers.forward[block - 1 : end - 1])
                forward_done = dag.add("forward", number, COMPUTE, seconds, [*first, *before])
            prefetcher.forwards.append(forward_done)
            lane = COMPUTE + 1 + number % num_waves
            backward_done = dag.backward(number, forward_done, ends, lane=lane)
            arrived = dag.exchanges(number, buckets, backward_done)
            turn_before = [reached[-1][last + 1]] if reached else []
            turn = dag.update(number, [backward_done[last], *arrived, *turn_before], lane=lane)
            reached.append({0: forward_done, **backward_done, last + 1: turn})

    return SimulatedStrategy(f"Wavelet (K={num_waves})", build, waves=num_waves)


def local(period: int, name: str | None = None, mix: Mix = Dag.exchange, *, waits: bool = True) -> SimulatedStrategy:
    """Model local SGD, in which each rank updates by itself, and the ranks periodically average their weights.

    Args:
        period: The number of iterations between two exchanges.
        mix: A function that adds the exchange of weights, by default an all-reduce.
        waits: Whether the next iteration waits for the exchange.
    """

    def build(dag: Dag, num_iterations: int) -> None:
        prefetcher = _Prefetcher(dag)
        for number in range(num_iterations):
            backward_done = dag.backward(number, prefetcher.forward(number), ())
            prefetcher.after = [dag.update(number, backward_done.values())]
            if (number + 1) % period == 0 and dag.layers.size:
                mixed = mix(dag, number, dag.layers.size, prefetcher.after)
                prefetcher.after = [mixed] if waits else prefetcher.after

    return SimulatedStrategy(name or f"local SGD (H={period})", build, period=period, of_weights=True, waits=waits)


def dream(period: int, name: str | None = None, mix: Mix = Dag.exchange, *, fills: bool = True) -> SimulatedStrategy:
    """Model DreamDDP, in which each iteration of a period exchanges some layers' weights while it computes.

    `wavelet.exchange.partial_sync` assigns the layers to iterations from the cluster's times, after large layers have
    been cut as in the engine. Each layer has its own exchange, which can start with the iteration, since only the
    update changes weights. The update waits for the backward and for those exchanges.

    Args:
        period: The number of iterations in which every layer is exchanged at least once.
        mix: A function that adds the exchange of weights, by default an all-reduce.
        fills: Whether layers are sent again in the link's idle time, provided that sending costs no compute time.
    """

    def build(dag: Dag, num_iterations: int) -> None:
        dag.layers = layers = dag.layers.cut(least_bytes(int(dag.layers.size)))
        seconds = [MARGIN * dag.cluster.all_reduce_seconds(size) if size else 0.0 for size in reversed(layers.bytes)]
        # Like the engine, spend no compute time on optional exchanges.
        fill = fills and dag.cluster.cpu_seconds_per_byte == 0
        plan = partial_sync(sum(layers.forward) + sum(layers.backward), seconds, period, fill=fill)
        turns = [make_buckets(layers, 0, only=chosen) for chosen in plan.assignment]
        prefetcher = _Prefetcher(dag)
        for number in range(num_iterations):
            updated = prefetcher.after
            backward_done = dag.backward(number, prefetcher.forward(number), ())
            arrived = [mix(dag, number, bucket.size, updated) for bucket in turns[number % period]]
            prefetcher.after = [dag.update(number, [backward_done[layers.num_layers], *arrived[-1:]])]

    return SimulatedStrategy(name or f"DreamDDP (H={period})", build, period=period, of_weights=True)


def of_exchange(chosen: exchange.Strategy, name: str) -> SimulatedStrategy:
    """Model a choice from `wavelet.exchange` by what it sends, when, and to which ranks.

    Raises:
        ValueError: The period is a function, differs between ranks, or is too long.
    """
    period = chosen.period
    if callable(period) or isinstance(chosen, exchange.BiasedLocalSGD):
        raise ValueError(f"{name} is not simulated: give a strategy under which all ranks have one period, a number")
    if period > MAX_PERIOD:
        raise ValueError(f"{name} is not simulated: the period can be at most {MAX_PERIOD:,}")
    codec, numbers = codec_of(chosen.compress), torch.zeros(_NUM_PACKED)
    share = 1.0 if codec is None else len(codec.pack(numbers)) / numbers.nbytes

    def mix(dag: Dag, iteration: int, size: float, after: Iterable[int]) -> int:
        num_ranks = dag.cluster.num_ranks
        peers = chosen.peers(exchange.Trajectory(0, num_ranks), 0)
        if chosen.asynchronous:
            others = num_ranks - 1 if chosen.centre else min(1, num_ranks - 1)
            return dag.send(iteration, size, others, after, to_first=bool(chosen.centre))
        if codec is None and peers is None:
            return dag.exchange(iteration, size, after)
        return dag.send(iteration, share * size, (num_ranks if peers is None else len({*peers})) - 1, after)

    if isinstance(chosen, exchange.DreamDDP) or getattr(chosen, "stream", False):
        return dream(period, name, mix, fills=isinstance(chosen, exchange.DreamDDP))
    return local(period, name, mix, waits=not chosen.asynchronous)


class _Prefetcher:
    """Adds the tasks of a data loader that prefetches at most two batches, and the forwards that wait for them."""

    def __init__(self, dag: Dag) -> None:
        self._dag = dag
        self.forwards: list[int] = []  # the forwards so far
        self.after: list[int] = []  # what the next forward waits for

    def fetched(self, number: int) -> list[int]:
        """Add the tasks that fetch batch ``number``, and return those that its forward waits for."""
        return self._dag.fetch(number, self.forwards[number - 2 : number - 1] if number > 1 else ())

    def forward(self, number: int) -> int:
        """Add the fetch and the forward of batch ``number``, and return the forward's index."""
        forward_done = self._dag.forward(number, [*self.fetched(number), *self.after])
        self.forwards.append(forward_done)
        return forward_done
