"""What is known about running the modules of a model as microbatches, under one kind of batch."""

import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from wavelet.batch.cost import Cost
from wavelet.budget.footprint import Footprint
from wavelet.engine.runner.inside.checking import CallFinding, SampleBytes


@dataclass
class ModuleHistory:
    """Which modules run as microbatches, and how. A *call* is one kind of call of one module.

    Args:
        refused: The reason why a module cannot run as microbatches, by the module's name.
        is_padding_read: Whether the loss reads what the modules return at the padding; None until that is known.
        samples: The memory of one sample in each module that has passed a check.
        footprints: The memory measurements of each call.
        costs: The cost that each call's first check measured, so that later checks do not change the microbatches.
        findings: The result of each call's last check. It is not saved, since another check gives the same decision.
        checked: The calls that were checked with their real arguments, and not only with a measurement's.
        unsplit_first: The modules whose first pass gets the whole batch, since it has effects besides its outputs.
        compared: The `checksum` with which the whole loss has had the plain loop's result, or None.
    """

    refused: dict[str, str] = field(default_factory=dict)
    is_padding_read: bool | None = None
    samples: dict[str, SampleBytes] = field(default_factory=dict)
    footprints: dict[str, Footprint] = field(default_factory=dict)
    costs: dict[str, Cost] = field(default_factory=dict)
    findings: dict[str, CallFinding] = field(default_factory=dict)
    checked: set[str] = field(default_factory=set)
    unsplit_first: set[str] = field(default_factory=set)
    compared: int | None = None

    def __post_init__(self) -> None:
        self._confirmed = dict(self.refused)

    @property
    def has_unchecked_padding(self) -> bool:
        """Whether a module's outputs would be trimmed, and it is not known yet whether the loss reads their padding."""
        placements = (placement for finding in self.findings.values() for placement in finding.placements.values())
        return self.is_padding_read is None and any(placement.axis for placement in placements)

    def note_padding(self, *, is_read: bool) -> None:
        """Record whether the loss reads the padding. If it does, no module's padding is trimmed."""
        self.is_padding_read = is_read

    def used(self) -> dict[str, SampleBytes]:
        """Return the `samples` of the modules that run as microbatches."""
        return {name: sample for name, sample in self.samples.items() if name not in self.refused}

    def refuse(self, reasons: Mapping[str, str]) -> None:
        """Stop running these modules as microbatches, so that their children are tried instead."""
        self.refused |= reasons

    def restrict(self, names: Iterable[str]) -> None:
        """Give modules whose microbatches change the loss an unsplit first pass, or refuse those that have one."""
        for name in names:
            if name in self.unsplit_first:
                self.refuse({name: "the loss or its gradient would differ from the plain loop's"})
            self.unsplit_first.add(name)

    def note_compared(self) -> None:
        """Record that the whole loss needs no further comparison while the same modules run as microbatches."""
        self.compared = self.checksum()

    def confirm(self) -> None:
        """Keep the refusals so far, since a batch has run with them."""
        self._confirmed = dict(self.refused)

    def revert(self) -> None:
        """Forget the refusals of a batch that then did not run, such as one that was too large."""
        self.refused = dict(self._confirmed)

    def checksum(self) -> int:
        """Return a hash that identifies which modules run as microbatches, and in which passes."""
        unsplit = [(name, "unsplit") for name in sorted(self.unsplit_first)]
        return zlib.crc32(repr([*sorted(self.refused), *unsplit]).encode())

    def state_dict(self) -> dict[str, Any]:
        """Return the history as plain values, without the refusals that are not confirmed."""
        return {
            "refused": dict(self._confirmed),
            "is_padding_read": self.is_padding_read,
            "samples": {name: tuple(sample) for name, sample in self.samples.items()},
            "footprints": {key: footprint.state_dict() for key, footprint in self.footprints.items()},
            "costs": {key: tuple(cost) for key, cost in self.costs.items()},
            "unsplit_first": sorted(self.unsplit_first),
            "compared": self.compared,
        }

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> ModuleHistory:
        """Restore what `state_dict` returned."""
        return cls(
            refused=dict(state["refused"]),
            is_padding_read=state["is_padding_read"],
            samples={name: SampleBytes(*stored) for name, stored in state["samples"].items()},
            footprints={key: Footprint.from_state(stored) for key, stored in state["footprints"].items()},
            costs={key: Cost(*stored) for key, stored in state["costs"].items()},
            unsplit_first=set(state.get("unsplit_first", ())),  # 0.9.0 did not compare the whole loss
            compared=state.get("compared"),
        )
