"""Estimates the throughput of a model that is split over ranks, into pipeline stages or into FSDP2 shards.

Pal et al. ask when pipelining beats data parallelism, in "Optimizing Multi-GPU Parallelization Strategies for Deep
Learning Training", 2019.

``layers`` gives each layer's forward seconds, backward seconds and gradient bytes for one rank's batch. ``cluster``
gives the number of ranks and the cost of communication, and ``cluster.inter`` is the link between hosts.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby
from typing import NamedTuple

from wavelet.planning.simulation.cluster import Cluster
from wavelet.planning.simulation.layers import Layers
from wavelet.waves import schedules
from wavelet.waves.schedules import Schedule

MICRO_BATCHES = 8


class Stage(NamedTuple):
    """A pipeline stage: consecutive layers on one rank.

    Args:
        forward: The seconds of the stage's forward for one batch.
        backward: The seconds of the stage's backward for one batch.
        size: The bytes of the stage's gradients.
    """

    forward: float
    backward: float
    size: float


def into_stages(layers: Layers, num_stages: int) -> list[Stage]:
    """Partition the layers into consecutive stages, so that the slowest stage is as fast as possible.

    Raises:
        ValueError: there are fewer layers than stages.
    """
    if num_stages > layers.num_layers:
        raise ValueError(f"{layers.num_layers} layers cannot be divided in {num_stages} stages: give fewer stages")

    def stage(start: int, end: int) -> Stage:
        return Stage(*(sum(costs[start:end]) for costs in (layers.forward, layers.backward, layers.bytes)))

    best = {0: (0.0, list[Stage]())}  # by the number of layers covered: the slowest stage's time, and the stages
    for number in range(num_stages):
        best = {
            end: min(
                (max(slowest, sum(stage(start, end)[:2])), [*stages, stage(start, end)])
                for start, (slowest, stages) in best.items()
                if start < end
            )
            for end in range(number + 1, layers.num_layers + 1)
        }
    return best[layers.num_layers][1]


def pipeline_seconds(stages: Sequence[Stage], micro_batches: int, transfer: float) -> float:
    """Return the duration of a batch under the pipeline schedule 1F1B, which alternates forwards and backwards.

    Args:
        stages: The stages, with their times for one microbatch.
        micro_batches: The number of microbatches. One microbatch gives plain model parallelism.
        transfer: The seconds of sending a microbatch from one stage to the next.
    """
    last = len(stages) - 1
    waiting = [_order(last - number, micro_batches) for number in range(len(stages))]
    ends: dict[tuple[int, str, int], float] = {}
    clocks = [0.0] * len(stages)
    while any(waiting):
        for number, tasks in enumerate(waiting):
            while tasks:
                kind, micro = tasks[0]
                before = (number - 1, kind, micro) if kind == "forward" else (number + 1, kind, micro)
                if 0 <= before[0] <= last and before not in ends:
                    break
                begins = max(clocks[number], ends.get(before, -transfer) + transfer)
                clocks[number] = ends[number, kind, micro] = begins + getattr(stages[number], kind)
                tasks.pop(0)
    return max(clocks)


def _order(num_behind: int, micro_batches: int) -> list[tuple[str, int]]:
    """Return a stage's tasks: one forward for each later stage, then forwards and backwards in turn, then the rest."""
    ahead = min(num_behind, micro_batches)
    order = [("forward", micro) for micro in range(ahead)]
    for micro in range(micro_batches):
        order += [("forward", micro + ahead)] if micro + ahead < micro_batches else []
        order.append(("backward", micro))
    return order


def rates(layers: Layers, cluster: Cluster, num_stages: int) -> dict[str, float]:
    """Return the samples per second of each way to train a model that does not fit on one rank.

    All ways have the same global batch. Several pipelines run in data parallel, and all-reduce their gradients at the
    end. As with gloo, no communication overlaps with computation.

    Args:
        cluster: A cluster whose number of ranks is a multiple of ``num_stages``.
        num_stages: The number of ranks that one copy of the model needs.
    """
    num_ranks = cluster.num_ranks
    stages = into_stages(layers, num_stages)
    side_by_side = replace(cluster, hosts=num_ranks // num_stages, ranks_per_host=1, intra=None, speeds=())
    found = {}
    for name, micro_batches in (("model parallelism", 1), ("1F1B", MICRO_BATCHES)):
        seconds = _batch_seconds(layers, cluster, stages, micro_batches, num_stages)
        seconds += max(side_by_side.all_reduce_seconds(stage.size) for stage in stages)
        found[name] = layers.samples * num_ranks / seconds
    computing = sum(layers.forward) + sum(layers.backward) + layers.update / num_ranks
    # An all-gather or a reduce-scatter of the whole model is half an all-reduce. FSDP2 gathers for the forward, gathers
    # again for the backward unless the weights stay gathered, and reduce-scatters the gradient.
    once = sum(map(cluster.all_reduce_seconds, layers.bytes)) / 2
    for name, times in (("FSDP2", 3), ("FSDP2, weights stay", 2)):
        found[name] = layers.samples * num_ranks / (computing + times * once)
    units = [(str(layer), schedules.serial(MICRO_BATCHES, 1)) for layer in range(layers.num_layers)]
    in_less_memory = {
        "FSDP2, accumulated": schedules.serial(MICRO_BATCHES, 1),
        "FSDP2 under a budget": schedules.inside_modules(units, 1, sharded=True),
    }
    for name, schedule in in_less_memory.items():
        found[name] = layers.samples * num_ranks / sharded_seconds(layers, cluster, schedule)
    return found


def sharded_seconds(layers: Layers, cluster: Cluster, schedule: Schedule) -> float:
    """Return the duration of a batch under FSDP2. Consecutive actions in a module share its collectives.

    The schedule's ``actions`` are the forwards and backwards of microbatches, each in one module or in the whole model.
    With microbatches inside modules, a first pass of forwards alone precedes the backwards, with one forward for each.
    The modules of the schedule, or its whole model, take equal parts of the layers' time and bytes.
    """
    once, forward, backward = sum(map(cluster.all_reduce_seconds, layers.bytes)) / 2, layers.forward, layers.backward
    counts = Counter(action.module for action in schedule.actions if action.kind == "backward")
    first_pass = sum(count for module, count in counts.items() if module is not None)
    seconds = layers.update / cluster.num_ranks
    for actions in (schedule.actions[:first_pass], schedule.actions[first_pass:]):
        for module, visit in groupby(actions, lambda action: action.module):
            kinds = Counter(action.kind for action in visit)
            computing = (kinds["forward"] * sum(forward) + kinds["backward"] * sum(backward)) / counts[module]
            # The whole model gathers each unit for every forward and backward, and reduces it after the latter.
            times = kinds["forward"] + 2 * kinds["backward"] if module is None else 1 + bool(kinds["backward"])
            seconds += (computing + times * once) / len(counts)
    return seconds


def _batch_seconds(
    layers: Layers, cluster: Cluster, stages: Sequence[Stage], micro_batches: int, num_batches: int
) -> float:
    """Return the duration of a pipeline's step on a batch that is ``num_batches`` times as large as one rank's."""
    share = num_batches / micro_batches
    micro = [Stage(stage.forward * share, stage.backward * share, stage.size) for stage in stages]
    transfer = cluster.inter.seconds(layers.activations * share)
    return pipeline_seconds(micro, micro_batches, transfer) + layers.update / len(stages)


def epochs_to_pay(
    layers: Layers, cluster: Cluster, num_stages: int, all_efficient: float, few_efficient: float
) -> float:
    """Return the factor by which data parallelism must need more epochs for pipelines to finish first.

    Data parallelism on N ranks has M times the global batch of N/M pipelines with M stages, and so may need more
    epochs. Pal et al. give the break-even factor as M · SE(N) / (SE(N/M) · SU(M)), where SE is the scaling efficiency
    of data parallelism, and SU the speedup of a pipeline.

    Args:
        cluster: The cluster of N ranks.
        num_stages: The number of stages in a pipeline, M.
        all_efficient: The efficiency of data parallelism on all ranks, SE(N).
        few_efficient: The efficiency of data parallelism on one rank per pipeline, SE(N/M).
    """
    alone = _batch_seconds(layers, cluster, into_stages(layers, num_stages), MICRO_BATCHES, 1)
    return num_stages * all_efficient * alone / (few_efficient * layers.compute)
