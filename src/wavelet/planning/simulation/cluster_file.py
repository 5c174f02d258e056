"""Reads a cluster from a TOML file: the table ``[cluster]``, and per-layer costs from an optional ``[model]``."""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import numpy
from msgspec import DecodeError, Meta, Struct, structs, toml

from wavelet._utils.text.files import read_text
from wavelet._utils.text.quantities import bits_per_second, seconds_in
from wavelet.budget.profile import Contention
from wavelet.planning.simulation.cluster import Cluster, Link
from wavelet.planning.simulation.layers import SHARED, Layers

_MB = 2**20
_EXAMPLE = 'Under [cluster], write entries such as hosts = 4, bandwidth = "1 Gbit/s" and latency = "5 ms"'
_Numbers = Annotated[tuple[float, ...], Meta(min_length=1)]


class _Table(Struct, forbid_unknown_fields=True):
    def __post_init__(self) -> None:
        for name, value in structs.asdict(self).items():
            if isinstance(value, float | tuple) and not numpy.isfinite(value).all():  # TOML can spell nan and inf
                raise ValueError(f"{name} is {value}: its numbers must be finite")


class _ClusterTable(_Table):
    hosts: int
    bandwidth: str
    latency: str
    ranks_per_host: int = 1
    intra_bandwidth: str | None = None
    intra_latency: str | None = None
    allreduce: str = "ring"
    speeds: _Numbers = ()
    straggler_probability: float | None = None
    straggler_slowdown: float | None = None
    seed: int = 0
    cpu_seconds_per_byte: float = 0.0
    bucket_mb: Annotated[float, Meta(gt=0)] = 25.0


class _ModelTable(_Table):
    forward: _Numbers
    backward: _Numbers
    bytes: _Numbers
    name: str = "model"
    update: float | None = None
    input: float | None = None
    copy: float | None = None
    activations: float | None = None
    samples: int | None = None
    contention: float = SHARED.forward


class _Document(_Table):
    cluster: _ClusterTable
    model: _ModelTable | None = None


@dataclass(frozen=True)
class ClusterFile:
    """The parsed contents of a cluster file.

    Args:
        bucket_bytes: The size at which a bucket of gradients is closed.
        model: The layer costs, or None if the file has no ``[model]``.
        name: The model's name.
    """

    cluster: Cluster
    bucket_bytes: float
    model: Layers | None
    name: str


def read_cluster(path: Path) -> ClusterFile:
    """Read and check a file.

    Raises:
        ValueError: The file is unreadable or invalid. The message begins with the file's name.
    """
    text = read_text(path)
    try:
        return parse_cluster(text)
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error


def parse_cluster(text: str) -> ClusterFile:
    """Parse and check the text of a cluster file.

    Raises:
        ValueError: The text is not TOML, or has an invalid entry.
    """
    # Text that was pasted from a web page brings no-break spaces, which TOML does not count as white space.
    text = re.sub(r"[^\S\n]", " ", re.sub(r"\r\n?", "\n", text))
    try:
        document = toml.decode(text, type=_Document)
    except DecodeError as error:
        hint = '; replace typographic quotes by plain ones (")' if re.search("= *[“”„‘’]", text) else ""
        raise ValueError(f"this is no cluster in TOML: {error}{hint}. {_EXAMPLE}") from error
    cluster, model = document.cluster, document.model
    return ClusterFile(
        _cluster(cluster), cluster.bucket_mb * _MB, _layers(model) if model else None, model.name if model else ""
    )


def _cluster(table: _ClusterTable) -> Cluster:
    given = _given(table, but=("bandwidth", "latency", "intra_bandwidth", "intra_latency", "allreduce", "bucket_mb"))
    for first, second in (("intra_bandwidth", "intra_latency"), ("straggler_probability", "straggler_slowdown")):
        if (getattr(table, first) is None) != (getattr(table, second) is None):
            raise ValueError(f"[cluster] has one of {first} and {second}: give both, or neither")
    if table.speeds and len(table.speeds) != table.hosts:
        raise ValueError(
            f"[cluster] speeds has {len(table.speeds)} numbers for {table.hosts} hosts: give one for each host"
        )
    try:
        if table.intra_bandwidth is not None and table.intra_latency is not None:
            given["intra"] = _link(table.intra_bandwidth, table.intra_latency)
        given["all_reduce"] = table.allreduce.strip().lower()
        return Cluster(**given, inter=_link(table.bandwidth, table.latency))
    except ValueError as error:
        raise ValueError(f"[cluster] {error}") from error


def _link(bandwidth: str, latency: str) -> Link:
    return Link(bits_per_second(bandwidth) / 8, seconds_in(latency))


def _layers(table: _ModelTable) -> Layers:
    contention = Contention(table.contention, table.contention)
    try:
        return Layers(**_given(table, but=("name", "contention")), contention=contention)
    except ValueError as error:
        raise ValueError(f"[model] {error}") from error


def _given(table: _Table, *, but: tuple[str, ...]) -> dict[str, Any]:
    return {name: value for name, value in structs.asdict(table).items() if value is not None and name not in but}
