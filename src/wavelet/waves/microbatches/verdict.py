"""What the gradient check has established about one kind of batch."""

from __future__ import annotations

import copy
from collections.abc import Set
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from wavelet.waves.graph import Graph
from wavelet.waves.microbatches.coefficients import Form
from wavelet.waves.microbatches.cost import Cost
from wavelet.waves.microbatches.microbatch import Unchecked
from wavelet.waves.microbatches.outputs import MergeRules
from wavelet.waves.microbatches.padding import Side

FIRST_RECHECK, GROWTH = 8, 8
"""A kind of batch is checked at its first occurrence, and again after 8, 64, 512, ... batches."""

_Kind = TypeVar("_Kind", bound="Verdict")
_RESHAPING = (
    "View",
    "UnsafeView",
    "Reshape",
    "Clone",
    "Expand",
    "Alias",
    "Slice",
    "Squeeze",
    "Unsqueeze",
    "ToCopy",
    "AsStrided",
)


@dataclass
class Verdict:
    """How batches of one structure may be split. It is saved with the engine, so a resumed run splits alike.

    Args:
        seen: how many such batches there have been.
        due: the value of ``seen`` at the next check.
        refusal: why they stay whole; empty if they need not.
        cost: of a forward.
        weightings: those that have matched in every comparison; none before the first.
        sides: the padding that may be trimmed.
        untrimmed: why some padding stays; empty if none does.
        min_rows: the fewest samples in a microbatch.
        outputs: how the outputs merge; None if that is not known.
        sizes: the batch sizes that were checked.
        operators: the kinds of autograd node that the checked loss had. Another kind means that the loss has changed.
        norm, loss: the gradient norm and the loss at the first check.
        freezes: whether a forward freezes parameters for a while, so that a backward beside it would skip them.
        obstacle: why a whole batch's backward is not split between two waves; empty if it may be.
        form: the terms of the loss, which every microbatch must have.
        has_faint_term: whether a term had too little gradient at the last check for its values to say much.
        reads_padding: whether a backward has shown that the loss depends on the padding.
        is_rescaled: whether the loss has a new factor, which a comparison of losses must confirm before the next batch.
        widths: for each field, the most elements per sample in a checked batch.
        passed_at: the number of the batch at which gradients last matched; None if no later check can withdraw that.
        retries: how many checks in a row were undecided.
        rechecks, calm: how many checks failed batches have caused, and the value of ``seen`` before which none does.
        failures: how many batches in a row were repeated whole.
        pause, setback: the value of ``seen`` before which batches are therefore not split, and the reason.
    """

    seen: int = 0
    due: int = 0
    refusal: str = ""
    cost: Cost | None = None
    weightings: list[str] = field(default_factory=list)
    sides: list[Side] = field(default_factory=list)
    untrimmed: str = ""
    min_rows: int = 1
    outputs: MergeRules | None = None
    sizes: list[int] = field(default_factory=list)
    operators: list[str] = field(default_factory=list)
    norm: float = 0.0
    loss: float = 0.0
    freezes: bool = False
    obstacle: str = ""
    form: Form | None = None
    has_faint_term: bool = False
    reads_padding: bool = False
    is_rescaled: bool = False
    widths: dict[str, float] = field(default_factory=dict)
    passed_at: int | None = None
    retries: int = 0
    rechecks: int = 0
    calm: int = 0
    failures: int = 0
    pause: int = 0
    setback: str = ""

    def count(self, *, was_split: bool) -> None:
        """Count a batch."""
        self.seen += 1
        if was_split:
            self.failures = 0

    def forget(self) -> None:
        """Make the next batch start with a full check, since the loss is no longer the checked one."""
        self.due, self.weightings, self.passed_at = 0, [], None

    def back_off(self) -> None:
        """Set when a check that was undecided is tried again."""
        self.due, self.retries = min(self.next_due(), self.seen + 4**self.retries), self.retries + 1

    def next_due(self) -> int:
        """Return when the next regular check is due. A faint term is looked at early, while it is still small."""
        if self.has_faint_term and self.seen < FIRST_RECHECK:
            return min(FIRST_RECHECK, max(1, 2 * self.seen))
        due = FIRST_RECHECK
        while due <= self.seen:
            due *= GROWTH
        return due

    def require_checked(self, graph: Graph, added: Set[str] = frozenset()) -> None:
        """Raise `Unchecked` if a loss has a kind of node that is new and not ``added``; the next check covers it."""
        if new := operators_of(graph) - {*self.operators} - added:
            self.operators = sorted({*self.operators, *new})
            raise Unchecked(f"the loss has changed since it was checked, and now uses {min(new)}")

    def state_dict(self) -> dict[str, Any]:
        """Return plain values."""
        tuples = {"cost": self.cost and list(self.cost), "form": self.form and list(self.form)}
        return {**copy.deepcopy(vars(self)), **tuples, "sides": list(map(list, self.sides))}

    @classmethod
    def from_state(cls: type[_Kind], state: dict[str, Any]) -> _Kind:
        """Restore what `state_dict` returned."""
        cost, sides = state["cost"] and Cost(*state["cost"]), [Side(*each) for each in state["sides"]]
        verdict = replace(cls(**state), cost=cost, sides=sides, form=state.get("form") and Form(*state["form"]))
        if verdict.weightings and verdict.form is None:  # of state version 5, whose check did not read the terms
            verdict.forget()
        return verdict


def operators_of(graph: Graph) -> set[str]:
    """Return the kinds of node in a graph, without those that come and go with the shapes."""
    return {kind.__name__ for kind in graph.kinds if not kind.__name__.startswith(_RESHAPING)}
