"""What is known about running the modules of a model as microbatches, under one kind of batch."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any

from wavelet.batch.cost import Cost
from wavelet.decisions.refusal import Feature, Refusal, refusal_from_state, refusal_to_state
from wavelet.decisions.stored import NAMES, Key, StoredRecord, arguments_of
from wavelet.engine.runner.inside.independence import Finding, SampleBytes
from wavelet.safety.checks.history import CheckSchedule
from wavelet.waves.memory.footprint import Footprint

_WIDER = 2
"""A call is checked again if its samples are over this many times as large as in any checked call."""


@dataclass
class CallVerdict(StoredRecord):
    """What is known about one kind of call of one module.

    Args:
        checks: The schedule that says when the next check is due.
        cost: The cost that the first check measured. It is kept, so that later checks do not change the microbatches.
        checked_operators: The kinds of autograd node that the checks have seen.
        width: The most elements per sample in a checked call, or 0 before the first check.
        finding: The result of the last check. It is not saved, since repeating the check gives the same decision.
        run_operators: The kinds of autograd node in the real microbatches, including skipping's. They are not saved.
    """

    checks: CheckSchedule = field(default_factory=CheckSchedule)
    cost: Annotated[Cost | None, Key("cost", arguments_of(Cost))] = None
    checked_operators: Annotated[set[str], Key("operators", NAMES)] = field(default_factory=set)
    width: Annotated[int, Key("largest")] = 0
    finding: Finding | None = None
    run_operators: set[str] | None = None

    def is_due(self, width: int) -> bool:
        """Whether a call with ``width`` elements per sample needs a check."""
        return self.checks.is_due or 0 < _WIDER * self.width < width

    def note_finding(self, finding: Finding) -> None:
        """Keep what a check has found."""
        self.cost = self.cost or finding.cost
        self.finding = replace(finding, cost=self.cost)

    def note_pass(self, width: int) -> None:
        """Count the last check as passed. This is for real calls, and not for those of a memory measurement."""
        assert self.finding is not None
        self.checks.postpone()
        self.checks.note_pass(self.checks.num_batches)
        self.checked_operators |= self.finding.operators
        self.width = max(self.width, width)

    def note_operators(self, operators: set[str]) -> bool:
        """Record the kinds of autograd node in a call, and return whether any is new. In the first call, none is."""
        earlier = operators if self.run_operators is None else self.run_operators
        self.run_operators = earlier | operators
        return not operators <= earlier


@dataclass
class ModuleHistory:
    """Which modules run as microbatches, and how.

    Args:
        refused: The reason why a module cannot run as microbatches, by the module's name.
        untrimmed: The names of the modules whose outputs the loss reads at the padding.
        samples: The memory of one sample in each module that has passed a check.
        footprints, verdicts: The memory measurements and the results of checks, for each module and kind of call.
    """

    refused: dict[str, Refusal] = field(default_factory=dict)
    untrimmed: list[str] = field(default_factory=list)
    samples: dict[str, SampleBytes] = field(default_factory=dict)
    footprints: dict[str, Footprint] = field(default_factory=dict)
    verdicts: dict[str, CallVerdict] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._confirmed = dict(self.refused)

    def used(self) -> dict[str, SampleBytes]:
        """Return the `samples` of the modules that run as microbatches."""
        return {name: sample for name, sample in self.samples.items() if name not in self.refused}

    def refuse(self, refusals: Mapping[str, Refusal]) -> None:
        """Stop running these modules as microbatches, so that their children are tried instead."""
        for name, refusal in refusals.items():
            self.refused[name] = refusal.of(Feature.INSIDE)

    def confirm(self) -> None:
        """Keep the refusals so far, since a batch has run with them."""
        self._confirmed = dict(self.refused)

    def revert(self) -> None:
        """Forget the refusals of a batch that then did not run, such as one that was too large."""
        self.refused = dict(self._confirmed)

    def checksum(self) -> int:
        """Return a hash of the refused modules' names, which identifies the modules that run as microbatches."""
        return zlib.crc32(repr(sorted(self.refused)).encode())

    def state_dict(self) -> dict[str, Any]:
        """Return the history as plain values, without the refusals that are not confirmed."""
        return {
            "refused": {name: refusal_to_state(refusal) for name, refusal in self._confirmed.items()},
            "untrimmed": list(self.untrimmed),
            "samples": {name: (sample.activations, sample.outputs) for name, sample in self.samples.items()},
            "footprints": {key: footprint.state_dict() for key, footprint in self.footprints.items()},
            "verdicts": {key: verdict.state_dict() for key, verdict in self.verdicts.items()},
        }

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> ModuleHistory:
        """Restore what `state_dict` returned."""
        return cls(
            refused={name: refusal_from_state(stored) for name, stored in state["refused"].items()},
            untrimmed=list(state["untrimmed"]),
            samples={name: SampleBytes(*stored) for name, stored in state["samples"].items()},
            footprints={key: Footprint.from_state(stored) for key, stored in state["footprints"].items()},
            verdicts={key: CallVerdict.from_state(stored) for key, stored in state["verdicts"].items()},
        )
