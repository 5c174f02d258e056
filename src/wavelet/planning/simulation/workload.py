"""Describes what one rank computes and sends for a batch under the synchronous runtime."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

from wavelet.planning.simulation.layers import Layers
from wavelet.waves.memory.profile import Contention
from wavelet.waves.schedules import Action, Optimization, Schedule
from wavelet.waves.schedules.schedule import Audit


class UsedRows(NamedTuple):
    """How much of an untied embedding has a gradient.

    Args:
        layer: its index, in forward order.
        num_rows: of the whole table.
        share: of its rows that one batch uses.
        growth: N batches together use N to this power times as many rows (Heaps' law).
    """

    layer: int
    num_rows: int
    share: float
    growth: float


@dataclass(frozen=True)
class Workload:
    """A typical batch of one rank, without communication.

    Args:
        layers: seconds summed over the microbatches, after trimming. Frozen weights have no bytes.
        schedule: what the engine runs on each of several ranks.
        shares: of each microbatch in those seconds.
        embeddings: those that send only some rows.
    """

    layers: Layers
    schedule: Schedule
    shares: tuple[float, ...]
    embeddings: tuple[UsedRows, ...] = ()

    def __post_init__(self) -> None:
        forwards = [each.microbatch for each in self.schedule.actions if each.kind == "forward"]
        if not forwards or forwards != list(range(len(self.shares))):
            raise ValueError("the schedule must have one forward for each share")

    def gradient_bytes(self, num_ranks: int) -> tuple[float, ...]:
        """Return the bytes of each layer that have a gradient on any of so many ranks."""
        used = {each.layer: min(1.0, each.share * num_ranks**each.growth) for each in self.embeddings}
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
        if schedule.get("audit"):
            schedule["audit"] = Audit(*schedule["audit"])
        schedule["optimizations"] = tuple(Optimization(*each) for each in schedule.get("optimizations", ()))
        return cls(
            Layers(**layers),
            Schedule(**schedule | {"actions": tuple(Action(*each) for each in schedule["actions"])}),
            tuple(fields["shares"]),
            tuple(UsedRows(*each) for each in fields["embeddings"]),
        )


def _frozen(value: Any) -> Any:
    return tuple(map(_frozen, value)) if isinstance(value, list | tuple) else value
