"""Describes what one rank computes and sends for a batch under the synchronous runtime."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

from wavelet.budget.profile import Contention
from wavelet.planning.simulation.layers import Layers
from wavelet.waves.schedules import Action, Optimization, Schedule


class UsedRows(NamedTuple):
    """How much of an untied embedding has a gradient.

    Args:
        layer: The embedding's index among the layers, in forward order.
        num_rows: The number of rows in the whole table.
        share: The fraction of the rows that one batch uses.
        growth: The exponent of Heaps' law: N batches use ``N ** growth`` times as many rows as one batch.
    """

    layer: int
    num_rows: int
    share: float
    growth: float


@dataclass(frozen=True)
class Workload:
    """A typical batch of one rank, without communication.

    Args:
        layers: The layer costs, summed over the microbatches. Frozen weights count as zero bytes.
        schedule: The schedule that the engine runs on each rank of a distributed job.
        shares: Each microbatch's fraction of the compute time.
        embeddings: The embeddings of which only the used rows are sent.
    """

    layers: Layers
    schedule: Schedule
    shares: tuple[float, ...]
    embeddings: tuple[UsedRows, ...] = ()

    def __post_init__(self) -> None:
        forwards = [action.microbatch for action in self.schedule.actions if action.kind == "forward"]
        if not forwards or forwards != list(range(len(self.shares))):
            raise ValueError("the schedule must have one forward for each share")

    def gradient_bytes(self, num_ranks: int) -> tuple[float, ...]:
        """Return the bytes of each layer that have a gradient on any of ``num_ranks`` ranks."""
        used = {table.layer: min(1.0, table.share * num_ranks**table.growth) for table in self.embeddings}
        return tuple(size * used.get(layer, 1.0) for layer, size in enumerate(self.layers.bytes))

    def to_json(self) -> dict[str, Any]:
        """Return what `from_json` reads."""
        return asdict(self)

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Workload:
        """Read what `to_json` returned."""
        layers = {name: _frozen(value) for name, value in fields["layers"].items()}
        layers["contention"] = Contention(*layers["contention"])
        schedule: Any = {name: _frozen(value) for name, value in fields["schedule"].items()}
        schedule.pop("audit", None)  # which profiles up to 0.8.0 have
        schedule["optimizations"] = tuple(Optimization(*entry) for entry in schedule.get("optimizations", ()))
        return cls(
            Layers(**layers),
            Schedule(**schedule | {"actions": tuple(Action(*action) for action in schedule["actions"])}),
            tuple(fields["shares"]),
            tuple(UsedRows(*rows) for rows in fields["embeddings"]),
        )


def _frozen(value: Any) -> Any:
    return tuple(map(_frozen, value)) if isinstance(value, list | tuple) else value
