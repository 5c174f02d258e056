"""Builds the dependency graph of the tasks in each training iteration.

The tasks are those of Shi, Wang, Chu and Li, "A DAG Model of Synchronous Stochastic Gradient Descent in Distributed
Deep Learning" (2018): reading a batch, copying it to the device, forward and backward of the layers, exchanges, the
update. Each belongs to a *lane*, which does one task after the other in the order of the list; layers between which
nothing else has to happen are one task.
"""

from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple

from wavelet.planning.simulation.cluster import Cluster
from wavelet.planning.simulation.layers import Layers

TaskKind = Literal["input", "copy", "forward", "backward", "exchange", "update"]

NETWORK, INPUT, COMPUTE = -1, 0, 1
"""The lanes of the network that all ranks share, of the data loader, and of computation. Waves add further lanes."""


class Task(NamedTuple):
    """A node of the graph: work on one rank, or a collective of all ranks.

    Args:
        kind: The kind of work. An exchange starts when every rank is ready and the previous exchange has ended.
        lane: The resource that runs the task, such as `NETWORK` or `COMPUTE`.
        seconds: The task's duration on a rank of speed 1 that does nothing else.
        after: The indexes of the earlier tasks that must end before this task starts.
        size: The bytes that an exchange sums.
    """

    kind: TaskKind
    iteration: int
    lane: int
    seconds: float
    after: tuple[int, ...]
    size: float = 0.0


class SimulatedBucket(NamedTuple):
    """Gradients that are exchanged together.

    Args:
        size: The bytes of the gradients.
        left: The number of layers that the backward must have finished for the bucket to be complete.
    """

    size: float
    left: int


def make_buckets(layers: Layers, bucket_bytes: float, *, only: Iterable[int] | None = None) -> list[SimulatedBucket]:
    """Group the layers' gradients into buckets, in backward order.

    Args:
        layers: The model's costs. Layers without a gradient are left out.
        bucket_bytes: The size at which a bucket is closed. Zero gives a bucket per layer, and infinity a single bucket.
        only: The indexes of the layers to include, counted in backward order, or None for all layers.
    """
    chosen = range(layers.num_layers) if only is None else sorted(only)
    found: list[SimulatedBucket] = []
    size, left = 0.0, 0
    for layer in chosen:
        own = layers.bytes[layers.num_layers - 1 - layer]
        if own == 0:
            continue
        size, left = size + own, layer + 1
        if size >= bucket_bytes:
            found.append(SimulatedBucket(size, left))
            size = 0.0
    return [*found, SimulatedBucket(size, left)] if size else found


class Dag:
    """A growing list of tasks, with methods that add the steps common to all strategies.

    Args:
        layers: The costs of one iteration on one rank.
        cluster: The cluster, which determines the duration of each exchange.
    """

    def __init__(self, layers: Layers, cluster: Cluster) -> None:
        self.layers, self.cluster = layers, cluster
        self.tasks: list[Task] = []

    def add(
        self, kind: TaskKind, iteration: int, lane: int, seconds: float, after: Iterable[int], size: float = 0.0
    ) -> int:
        """Add a task, and return its index."""
        self.tasks.append(Task(kind, iteration, lane, seconds, tuple(after), size))
        return len(self.tasks) - 1

    def fetch(self, iteration: int, after: Iterable[int]) -> list[int]:
        """Add the tasks that read a batch and copy it to the device. Return the tasks that its forward waits for."""
        last = list(after)
        if self.layers.input or self.layers.copy:
            last = [self.add("input", iteration, INPUT, self.layers.input, last)]
            last = [self.add("copy", iteration, INPUT, self.layers.copy, last)]
        return last

    def forward(self, iteration: int, after: Iterable[int]) -> int:
        """Add the forward through all layers as one task, and return its index."""
        return self.add("forward", iteration, COMPUTE, sum(self.layers.forward), after)

    def backward(
        self, iteration: int, after: int, ends: Iterable[int], *, lane: int = COMPUTE, share: float = 1.0
    ) -> dict[int, int]:
        """Add a backward as a chain of tasks, and return their indexes by the number of layers finished so far.

        Args:
            after: The index of the forward's task.
            ends: The numbers of finished layers at which a task ends. The last task always ends after all layers.
            share: The fraction of the batch that this backward covers.
        """
        left = [0.0, *self.layers.left()]
        found: dict[int, int] = {}
        before, last = 0, after
        for end in sorted({*ends, self.layers.num_layers}):
            last = self.add("backward", iteration, lane, share * (left[end] - left[before]), [last])
            found[end], before = last, end
        return found

    def exchange(self, iteration: int, size: float, after: Iterable[int]) -> int:
        """Add an all-reduce of ``size`` bytes, and return its index."""
        seconds = self.cluster.all_reduce_seconds(size)
        return self.add("exchange", iteration, NETWORK, seconds, after, size)

    def half_exchange(self, iteration: int, size: float, after: Iterable[int]) -> int:
        """Add a reduce-scatter or an all-gather of ``size`` bytes, as half of an all-reduce, and return its index."""
        seconds = self.cluster.all_reduce_seconds(size) / 2
        return self.add("exchange", iteration, NETWORK, seconds, after, size / 2)

    def send(self, iteration: int, size: float, others: int, after: Iterable[int], *, to_first: bool = False) -> int:
        """Add an exchange in which each rank sends ``size`` bytes to ``others`` ranks, and return its index.

        With ``to_first``, the ranks send to rank 0 instead, which answers each with the same number of bytes.
        """
        cluster = self.cluster
        sent = cluster.sent_bytes(size) if to_first else others * size
        counted = sent / cluster.sent_bytes(1) if sent else 0.0  # the size of an all-reduce with equal traffic
        seconds = others * cluster.ranks_per_host * cluster.inter.seconds(size) if sent else 0.0
        seconds = max(seconds, cluster.cpu_seconds(counted))
        return self.add("exchange", iteration, NETWORK, seconds, after, counted)

    def exchanges(self, iteration: int, buckets: Sequence[SimulatedBucket], backward_done: dict[int, int]) -> list[int]:
        """Add an all-reduce for each bucket once it is complete. Return a list with the last one's index, if any.

        ``backward_done`` is the result of `backward`: the index of each task, by the number of layers finished so far.
        """
        return [self.exchange(iteration, bucket.size, [backward_done[bucket.left]]) for bucket in buckets][-1:]

    def update(self, iteration: int, after: Iterable[int], *, lane: int = COMPUTE) -> int:
        """Add the optimizer step that ends the iteration, and return its index."""
        return self.add("update", iteration, lane, self.layers.update, after)
