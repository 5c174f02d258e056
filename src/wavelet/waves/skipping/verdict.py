"""What is known about the fast path for one kind of batch. It is saved with the engine."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Any

from wavelet.waves.batch.cost import Cost
from wavelet.waves.checks.history import CheckSchedule
from wavelet.waves.ledger import FUSED_HEADS, PACKED_ATTENTION, PREFIXES, QUANTIZED, TOKENS
from wavelet.waves.refusal import Code, Feature, Refusal, Scope, refusal_from_state, refusal_to_state
from wavelet.waves.skipping.gpu_cost import GpuWorkload

GUESSES = frozenset({PREFIXES, FUSED_HEADS, QUANTIZED})
"""The parts that are used only after a check has seen them at work."""
_MAX_FAILURES = 3
"""After so many failed batches in a row, skipping waits for its regular check, since each failure wastes an attempt."""


@dataclass
class SkipVerdict:
    """Whether batches of one kind skip tokens, and with which further parts.

    Args:
        checks: the timing of the check for skipping.
        refusal: why they skip nothing, if the last check or batch has failed.
        num_failures: how many batches in a row have.
        refused: the parts that have failed. They are not tried again.
        confirmed: the `GUESSES` that a check has seen at work, and the packed attention likewise.
        operators: the kinds of autograd node that the checked loss had, with and without skipping.
        added: those among them that skipping has added.
        early: the names of the weights whose layers have computed all real tokens in the check, and so need not wait.
        kept_in: the attributes of modules in which an audit has found the plain loop's values after the forward.
        read_paddings: the names of the paddings that are computed, since the loss reads them but not all others.
        casts_weights: whether a check has seen the forward make 16-bit copies of weights.
        is_compared: whether skipping has matched the plain loop since the last check.
        idle: the elements of a batch in which no operator was large enough to rewrite.
        per_token: the time of a real token relative to that without skipping; 0 until a check has estimated it.
        workload: of a forward, on a GPU.
        forward: its cost without skipping, once a check has counted it. It only saves checks, and so is not stored.
    """

    checks: CheckSchedule = field(default_factory=CheckSchedule)
    refusal: Refusal | None = None
    num_failures: int = 0
    refused: dict[Feature, Refusal] = field(default_factory=dict)
    confirmed: set[Feature] = field(default_factory=set)
    operators: set[str] = field(default_factory=set)
    added: set[str] = field(default_factory=set)
    early: set[str] = field(default_factory=set)
    kept_in: set[str] = field(default_factory=set)
    read_paddings: set[str] = field(default_factory=set)
    casts_weights: bool = False
    is_compared: bool = False
    idle: int = 0
    per_token: float = 0.0
    workload: GpuWorkload | None = None
    forward: Cost | None = None

    def allowed(self, parts: Collection[Feature]) -> set[Feature]:
        """Return the parts that have not failed."""
        return {*parts} - self.refused.keys()

    def refuse_parts(self, refusals: Iterable[Refusal]) -> None:
        """Never use these parts again."""
        for refusal in refusals:
            self.refused[refusal.feature] = refusal._replace(scope=Scope.FOREVER)

    # What the checks report.

    def note_work(self, forward: Cost, workload: GpuWorkload | None) -> None:
        """Keep what the forward without skipping has shown."""
        self.forward = forward
        self.workload = workload
        self.casts_weights |= forward.casts_weights

    def note_casts(self) -> None:
        """Note that the gradient check has seen an autocast inside the forward."""
        self.casts_weights = True

    def note_parts(self, used: set[Feature], per_token: float, operators: set[str], added: set[str]) -> None:
        """Keep what the forward with skipping has shown."""
        self.confirmed |= used & (GUESSES | {PACKED_ATTENTION})
        self.per_token = per_token
        self.added |= added
        self.operators |= operators | added

    def note_early(self, names: set[str]) -> None:
        """Keep which weights that forward has needed for all real tokens."""
        self.early = names

    def note_read_paddings(self, names: set[str]) -> None:
        """Have these paddings computed from now on."""
        self.read_paddings |= names

    def accept(self, batch_number: int) -> None:
        """Allow skipping after a check. That makes an audit due, which compares it with the plain loop."""
        self.refusal = None
        self.is_compared = False
        self.checks.note_pass(batch_number)
        self.checks.note_decided()
        self.checks.postpone(Scope.FOREVER)

    def note_compared(self) -> None:
        """Note that an audit has passed."""
        self.is_compared = True

    def note_kept_values(self, places: set[str]) -> None:
        """Note that an audit has compared the values in these attributes."""
        self.kept_in |= places

    def refuse(self, refusal: Refusal) -> None:
        """Skip nothing for as long as the refusal's scope says."""
        # If a compiled function was called, any error may come from running it uncompiled.
        self.refusal = self.refused.get(TOKENS) or refusal.of(TOKENS)
        self.checks.postpone(refusal.scope)

    # What the batches report.

    def note_success(self) -> None:
        """Count a batch that has skipped."""
        self.num_failures = 0

    def note_failure(self, refusal: Refusal) -> None:
        """Skip nothing until a check passes, which the next batch gets unless too many have failed."""
        self.num_failures += 1
        self.refusal = refusal.of(TOKENS)
        if self.num_failures < _MAX_FAILURES:
            self.checks.check_next_batch()
        else:
            self.checks.postpone()

    def note_idle(self, elements: int) -> None:
        """Remember the size of a batch in which nothing was rewritten."""
        self.idle = elements

    def state_dict(self) -> dict[str, Any]:
        """Return plain values."""
        return {
            **self.checks.state_dict(),
            "refusal": refusal_to_state(self.refusal),
            "failures": self.num_failures,
            "refused": [refusal_to_state(refusal) for refusal in self.refused.values()],
            "confirmed": sorted(part.value for part in self.confirmed),
            "operators": sorted(self.operators),
            "added": sorted(self.added),
            "early": sorted(self.early),
            "casts_weights": self.casts_weights,
            "kept_in": sorted(self.kept_in),
            "read_paddings": sorted(self.read_paddings),
            # The format has the norm and the loss of a comparison, or zeros before one.
            "norm": float(self.is_compared),
            "loss": 0.0,
            "idle": self.idle,
            "per_token": self.per_token,
            "workload": [] if self.workload is None else list(self.workload),
        }

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> SkipVerdict:
        """Restore it, but look for compiled functions again, since the resumed program may no longer have them."""
        refusals = [refusal_from_state(refusal) for refusal in state["refused"]]
        has_called_compiled = any(refusal.code is Code.COMPILED for refusal in refusals)
        refusal = None if has_called_compiled else state["refusal"]
        verdict = cls(
            checks=CheckSchedule.from_state(state),
            refusal=refusal and refusal_from_state(refusal),
            num_failures=state["failures"],
            refused={refusal.feature: refusal for refusal in refusals if refusal.code is not Code.COMPILED},
            confirmed=set(map(Feature, state["confirmed"])),
            operators=set(state["operators"]),
            added=set(state["added"]),
            early=set(state.get("early", ())),
            kept_in=set(state.get("kept_in", ())),
            read_paddings=set(state.get("read_paddings", ())),
            casts_weights=state.get("casts_weights", False),
            is_compared=bool(state["norm"]),
            idle=state["idle"],
            per_token=state["per_token"],
            workload=GpuWorkload(*state["workload"]) if state["workload"] else None,
        )
        if has_called_compiled:
            verdict.checks.check_next_batch()
        return verdict
