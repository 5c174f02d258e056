"""Compares the simulated iteration times of training strategies, across world sizes and bandwidths.

Efficiency is the speed over that of the same ranks if each trained for itself, in the ordinary loop, at its own speed
and without stragglers. Waves that gain in compute can have more than 1.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

import numpy as np

from wavelet.planning.simulation.cluster import Cluster
from wavelet.planning.simulation.events import happen
from wavelet.planning.simulation.layers import Layers
from wavelet.planning.simulation.strategies import SimulatedStrategy

WARM_UP, MEASURED = 6, 12
"""The least numbers of discarded and of measured iterations. Without stragglers, a run is periodic after a few."""

MEASURED_WITH_STRAGGLERS = 48

LayersFor = Callable[[SimulatedStrategy], Layers]
"""Returns the layer costs under a strategy, which depend on how many waves share a host."""


@dataclass(frozen=True)
class Outcome:
    """The simulated performance of one strategy on one cluster.

    All times are means per iteration. The compute, exposed and waiting times are also averaged over the ranks, and add
    up to ``seconds``.

    Args:
        of_weights: Whether the strategy periodically exchanges weights instead of gradients.
        seconds: The duration of an iteration, until its last rank has finished.
        compute_seconds: The time in which a rank computes.
        exposed_seconds: The time in which a rank is idle during an exchange.
        waiting_seconds: The time in which a rank is idle outside exchanges, waiting for slower ranks or for input.
        sent_bytes: The bytes that a rank sends per iteration.
        samples_per_second: The throughput of all ranks together.
        efficiency: The throughput relative to that of the same ranks running independent plain loops.
        late: The factor by which the synchronization period grows because ranks do not wait for an overloaded link.
    """

    strategy: str
    of_weights: bool
    num_ranks: int
    seconds: float
    compute_seconds: float
    exposed_seconds: float
    waiting_seconds: float
    sent_bytes: float
    samples_per_second: float
    efficiency: float
    late: float = 1.0


def simulate_strategy(strategy: SimulatedStrategy, layers: Layers, cluster: Cluster, alone: float) -> Outcome:
    """Simulate one strategy in the steady state.

    Args:
        layers: The layer costs with the strategy's number of waves.
        alone: The seconds per iteration of the plain loop on one rank of speed 1.
    """
    cycle = math.lcm(strategy.period, strategy.waves)
    least = MEASURED_WITH_STRAGGLERS if cluster.has_stragglers or layers.variation else MEASURED
    warm_up, measured = (cycle * -(-count // cycle) for count in (WARM_UP, least))
    # Extra iterations at the end give the last measured ones the same overlap as all others.
    tasks = strategy.tasks(layers, cluster, warm_up + measured + strategy.waves)
    happened = happen(tasks, cluster, layers.contention, layers.variation)
    first, last = warm_up - 1, warm_up + measured - 1
    seconds = float(happened.ends[last].max() - happened.ends[first].max()) / measured
    computed, exposed = (
        float(np.average(totals[last] - totals[first], weights=happened.num_ranks)) / measured
        for totals in (happened.computed, happened.exposed)
    )
    # Ranks do not end an iteration at the same moment, so their means can be a little more than what the last one took.
    computed = min(computed, seconds)
    exposed = min(exposed, seconds - computed)
    longest = max((task.seconds for task in tasks if task.kind == "exchange"), default=0.0)
    late = 1.0 if strategy.waits else max(1.0, math.ceil(longest / layers.alone) / strategy.period)
    sizes = [task.size for task in tasks if task.kind == "exchange" and 0 <= task.iteration - warm_up < measured]
    return Outcome(
        strategy=strategy.name,
        of_weights=strategy.of_weights,
        num_ranks=cluster.num_ranks,
        seconds=seconds,
        compute_seconds=computed,
        exposed_seconds=exposed,
        waiting_seconds=seconds - computed - exposed,
        sent_bytes=sum(map(cluster.sent_bytes, sizes)) / measured / late,
        samples_per_second=layers.samples * cluster.num_ranks / seconds,
        efficiency=cluster.num_ranks / seconds / (float(cluster.rank_speeds.sum()) / alone),
        late=late,
    )


def compare(
    strategies: Sequence[SimulatedStrategy], layers_for: LayersFor, cluster: Cluster, alone: float
) -> list[Outcome]:
    """Simulate every strategy on one cluster."""
    return [simulate_strategy(strategy, layers_for(strategy), cluster, alone) for strategy in strategies]


NEARLY = 1.1
"""A strategy within this factor of the fastest counts as equally fast, since the simulation is no more accurate."""


class Area(NamedTuple):
    """A range of bandwidths in which the same strategy is recommended.

    Args:
        first: The lowest bandwidth, in bytes per second.
        last: The highest bandwidth, in bytes per second.
    """

    strategy: str
    first: float
    last: float


def to_take(outcomes: Sequence[Outcome]) -> Outcome:
    """Recommend the first strategy that is about as fast as the fastest.

    A strategy that overloads the link is never recommended. Nor is the naive one, since DDP is at least as fast.

    Args:
        outcomes: The results on one cluster, starting with the strategy that changes the training least.
    """
    chosen = [outcome for outcome in outcomes if outcome.strategy != "naive" and outcome.late == 1]
    fastest = min(outcome.seconds for outcome in chosen)
    return next(outcome for outcome in chosen if outcome.seconds <= NEARLY * fastest)


def areas(rows: Sequence[tuple[float, Sequence[Outcome]]]) -> list[Area]:
    """Group the bandwidths into ranges by their recommended strategy.

    Args:
        rows: Pairs of a bandwidth and the strategies' results at that bandwidth, in ascending order.
    """
    taken = [(to_take(outcomes).strategy, rate) for rate, outcomes in rows]
    runs = [(name, [rate for _, rate in run]) for name, run in groupby(taken, key=lambda pair: pair[0])]
    return [Area(name, rates[0], rates[-1]) for name, rates in runs]
