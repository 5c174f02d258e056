"""What the gradient check has established about one kind of batch."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from wavelet.microbatches.cost import Cost
from wavelet.microbatches.microbatch import Unchecked
from wavelet.microbatches.outputs import Ways
from wavelet.microbatches.padding import Side
from wavelet.waves.graph import Graph

FIRST_RECHECK, GROWTH = 64, 8
"""A kind of batch is checked at its first occurrence, and again after 64, 512, 4096, ... batches."""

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
    """

    seen: int = 0
    due: int = 0
    refusal: str = ""
    cost: Cost | None = None
    weightings: list[str] = field(default_factory=list)
    sides: list[Side] = field(default_factory=list)
    untrimmed: str = ""
    min_rows: int = 1
    outputs: Ways | None = None
    sizes: list[int] = field(default_factory=list)
    operators: list[str] = field(default_factory=list)
    norm: float = 0.0
    loss: float = 0.0
    freezes: bool = False
    obstacle: str = ""

    def next_due(self) -> int:
        """Return when the next regular check is due."""
        due = FIRST_RECHECK
        while due <= self.seen:
            due *= GROWTH
        return due

    def require_checked(self, graph: Graph) -> None:
        """Raise `Unchecked` if a loss has a kind of node that is new; the check that follows then covers it."""
        if new := operators_of(graph) - {*self.operators}:
            self.operators = sorted({*self.operators, *new})
            raise Unchecked(f"the loss has changed since it was checked, and now uses {min(new)}")

    def state_dict(self) -> dict[str, Any]:
        """Return plain values."""
        return {**vars(self), "cost": self.cost and list(self.cost), "sides": list(map(list, self.sides))}

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> Verdict:
        """Restore what `state_dict` returned."""
        cost, sides = state["cost"] and Cost(*state["cost"]), [Side(*each) for each in state["sides"]]
        return replace(cls(**state), cost=cost, sides=sides)


@dataclass
class Recheck:
    """What follows when a batch raises `Unchecked`: first another check, and then a ``refusal`` to split it."""

    refusal: str = ""
    was_checked: bool = False

    def after(self, error: Unchecked, verdict: Verdict | None) -> None:
        """Prepare the batch's next attempt."""
        assert verdict is not None
        if self.was_checked:
            self.refusal = str(error)
        else:
            verdict.due, verdict.weightings, self.was_checked = 0, [], True


def operators_of(graph: Graph) -> set[str]:
    """Return the kinds of node in a graph, without those that come and go with the shapes."""
    return {kind.__name__ for kind in graph.kinds if not kind.__name__.startswith(_RESHAPING)}
