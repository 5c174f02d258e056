"""Models a cluster's hosts, links and rank speeds, and estimates the cost of an all-reduce on it."""

import dataclasses
import math
from dataclasses import dataclass
from typing import Any, Literal, get_args

import numpy as np
from numpy.typing import NDArray

Algorithm = Literal["ring", "tree"]


@dataclass(frozen=True)
class Link:
    """The network link between two ranks.

    Args:
        bytes_per_second: The full-duplex bandwidth in each direction, which may be infinite.
        latency: The time in seconds that an empty message takes.
    """

    bytes_per_second: float
    latency: float

    def seconds(self, size: float) -> float:
        """Return the transfer time of one message: the latency plus its size divided by the bandwidth."""
        return self.latency + size / self.bytes_per_second


def all_reduce_seconds(algorithm: Algorithm, num_ranks: int, size: float, link: Link) -> float:
    """Return the duration of an all-reduce of S bytes among N ranks, over links of latency α and bandwidth B.

    Args:
        algorithm: A ``"ring"`` makes 2(N−1) steps of S/N bytes, and takes 2(N−1)(α + S/(N·B)). A ``"tree"`` sends the
            whole sum up and down a binary tree, and takes 2⌈log₂ N⌉(α + S/B).
        size: The bytes that each rank contributes.
        link: The network link that each rank has.
    """
    if num_ranks == 1 or size == 0:
        return 0.0
    if algorithm == "ring":
        return 2 * (num_ranks - 1) * link.seconds(size / num_ranks)
    return 2 * math.ceil(math.log2(num_ranks)) * link.seconds(size)


def two_level_seconds(
    algorithm: Algorithm, num_hosts: int, ranks_per_host: int, size: float, inter: Link, intra: Link
) -> float:
    """Return the duration of a hierarchical all-reduce: reduce-scatter in each host, all-reduce, and all-gather.

    Inside a host each rank gets the sum of a share of S/r bytes, in a ring of r−1 steps. The r ranks of a host then
    all-reduce their shares among the hosts side by side, over the host's one link, which carries S bytes in all; and
    another r−1 steps give every rank everything.

    Args:
        algorithm: The all-reduce algorithm among the hosts.
        ranks_per_host: The number of ranks on each host, r.
        size: The bytes that each rank contributes, S.
        inter: The link between hosts.
        intra: The link between the ranks of one host.
    """
    if size == 0:
        return 0.0
    inside = 2 * (ranks_per_host - 1) * intra.seconds(size / ranks_per_host)
    return inside + all_reduce_seconds(algorithm, num_hosts, size, inter)


def sent_bytes(num_ranks: int, size: float) -> float:
    """Return the mean number of bytes that a rank sends in an all-reduce of ``size`` bytes.

    In a ring every rank sends exactly this amount. In a tree or a hierarchy, some ranks send more than others.
    """
    return 2 * (num_ranks - 1) / num_ranks * size


Floats = NDArray[np.float64]

MOST_RANKS = 65_536
"""The largest simulated cluster. With more ranks, stragglers take minutes to simulate, and the model is unvalidated."""


@dataclass(frozen=True)
class Cluster:
    """A set of hosts that all have the same number of ranks and the same network link.

    Args:
        hosts: The number of hosts.
        inter: The link between hosts.
        ranks_per_host: The number of ranks on each host.
        intra: The link between the ranks of one host. With None, an all-reduce uses ``inter`` between all ranks.
        all_reduce: The all-reduce algorithm among hosts. Within a host it is always a ring.
        speeds: Each host's speed relative to the host on which the layers were timed, by default 1. The list repeats if
            there are more hosts than entries.
        straggler_probability: The probability that a rank is slow, drawn independently for each rank and iteration.
        straggler_slowdown: The factor by which a straggler's computation takes longer.
        seed: The random seed that selects the stragglers.
        cpu_seconds_per_byte: The compute time that a rank loses for each byte that it sends.

    Raises:
        ValueError: An argument is out of range.
    """

    hosts: int
    inter: Link
    ranks_per_host: int = 1
    intra: Link | None = None
    all_reduce: Algorithm = "ring"
    speeds: tuple[float, ...] = ()
    straggler_probability: float = 0.0
    straggler_slowdown: float = 1.0
    seed: int = 0
    cpu_seconds_per_byte: float = 0.0

    def __post_init__(self) -> None:
        _check(self.hosts >= 1, "hosts", self.hosts, "at least 1")
        _check(self.ranks_per_host >= 1, "ranks_per_host", self.ranks_per_host, "at least 1")
        _check(self.num_ranks <= MOST_RANKS, "hosts × ranks_per_host", self.num_ranks, f"at most {MOST_RANKS:,}")
        _check(self.all_reduce in get_args(Algorithm), "allreduce", self.all_reduce, '"ring" or "tree"')
        for name, link in (("", self.inter), ("intra_", self.intra)):
            if link is not None:
                _check(link.bytes_per_second > 0, f"{name}bandwidth", link.bytes_per_second, "above 0")
                _check(0 <= link.latency < np.inf, f"{name}latency", link.latency, "from 0 on")
        for speed in self.speeds:
            _check(0 < speed < np.inf, "a speed", speed, "above 0, where 1 is the host whose seconds are given")
        _check(0 <= self.straggler_probability <= 1, "straggler_probability", self.straggler_probability, "from 0 to 1")
        _check(1 <= self.straggler_slowdown < np.inf, "straggler_slowdown", self.straggler_slowdown, "from 1 on")
        _check(self.seed >= 0, "seed", self.seed, "from 0 on")
        _check(0 <= self.cpu_seconds_per_byte < np.inf, "cpu_seconds_per_byte", self.cpu_seconds_per_byte, "from 0 on")

    @property
    def num_ranks(self) -> int:
        """The number of ranks on all hosts together."""
        return self.hosts * self.ranks_per_host

    @property
    def rank_speeds(self) -> Floats:
        """The relative speed of each rank, ordered by host."""
        speeds = np.resize(np.array(self.speeds or (1.0,), dtype=np.float64), self.hosts)
        return np.repeat(speeds, self.ranks_per_host)

    @property
    def has_stragglers(self) -> bool:
        """Whether ranks are slowed down at random."""
        return self.straggler_probability > 0 and self.straggler_slowdown > 1

    def all_reduce_seconds(self, size: float) -> float:
        """Return the duration of an all-reduce of ``size`` bytes, counted from the arrival of the last rank.

        The duration is at least the processor time that sending those bytes takes.
        """
        if self.intra is None:
            seconds = all_reduce_seconds(self.all_reduce, self.num_ranks, size, self.inter)
        else:
            seconds = two_level_seconds(self.all_reduce, self.hosts, self.ranks_per_host, size, self.inter, self.intra)
        return max(seconds, self.cpu_seconds(size))

    def sent_bytes(self, size: float) -> float:
        """Bytes that a rank sends, on average, in an all-reduce of ``size`` bytes."""
        return sent_bytes(self.num_ranks, size)

    def cpu_seconds(self, size: float) -> float:
        """Seconds of computing time that an all-reduce of ``size`` bytes takes from a rank."""
        return self.cpu_seconds_per_byte * self.sent_bytes(size)

    def slowdowns(self, num_iterations: int) -> Floats:
        """Return the factors on the compute time, with one row per iteration and one column per rank.

        Iteration n is slow for the same ranks whatever the strategy, the number of iterations and the number of ranks.
        """
        rows = np.repeat(1 / self.rank_speeds[None, :], num_iterations, axis=0)
        if self.has_stragglers:
            for number in range(num_iterations):
                drawn = np.random.default_rng((self.seed, number)).random(self.num_ranks)
                rows[number, drawn < self.straggler_probability] *= self.straggler_slowdown
        return rows

    def resized(self, num_ranks: int) -> Cluster:
        """Return a cluster of such hosts with ``num_ranks`` ranks in all. A single host may be partly filled.

        Raises:
            ValueError: The ranks need several hosts, and do not fill the last one.
        """
        if num_ranks < self.ranks_per_host:
            return dataclasses.replace(self, hosts=1, ranks_per_host=num_ranks)
        if num_ranks % self.ranks_per_host:
            raise ValueError(
                f"{num_ranks} ranks are not whole hosts of {self.ranks_per_host}: give multiples of "
                f"{self.ranks_per_host}, or fewer than one host has"
            )
        return dataclasses.replace(self, hosts=num_ranks // self.ranks_per_host)

    def with_bandwidth(self, bytes_per_second: float) -> Cluster:
        """The same hosts with links of another bandwidth between them."""
        return dataclasses.replace(self, inter=dataclasses.replace(self.inter, bytes_per_second=bytes_per_second))


def _check(is_valid: bool, name: str, value: Any, allowed: str) -> None:
    if not is_valid:
        shown = repr(value) if isinstance(value, str) else f"{value:g}" if isinstance(value, float) else str(value)
        raise ValueError(f"{name} is {shown}: it must be {allowed}")
