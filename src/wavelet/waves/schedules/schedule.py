"""A schedule and its actions."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Literal, NamedTuple

_DIFFERS = r"the (gradient|loss) of microbatches differs from the whole batch's by \S+ of its size"
_CONCLUSIONS = {
    r"the gradient check passed with losses [^;]+": "the gradient matches the whole batch's",
    rf"(?:^|(?<=; )){_DIFFERS}": r"splitting the batch would change the \1",
    rf"with trimming {_DIFFERS}": r"trimming would change the \1",
    r"microbatches would not be faster": "this batch should be fastest without splitting",
    r"nothing is skipped because": "no further tokens are skipped because",
}
"""What a check has found, and what follows for the user. Saved states hold the findings, so only printing rewords them.

A difference stays as it is where the user has forced the split, because there it does reach the gradient.
"""


class Action(NamedTuple):
    """One piece of a batch's work. The caller's thread starts the actions in the order in which they are listed.

    Args:
        kind: ``"weights"`` lets a wave compute weight gradients for the backward of the same microbatch, which must be
            listed after it and have the same number of threads.
        microbatch: its index in the batch.
        threads: the number of intra-op threads. It is fixed here because it changes the last bits of a result.
        wave: the wave whose thread runs the action after its earlier ones; None for the caller's thread.
        after: the microbatches whose backward must have finished first.
        joins: earlier microbatches without a backward of their own. This one takes them through each layer with it.
        module: the name of the module that it runs, if the microbatches are inside the model. Its first forward of a
            microbatch keeps only the outputs, and its second recomputes.
    """

    kind: Literal["forward", "backward", "weights"]
    microbatch: int
    threads: int
    wave: int | None = None
    after: tuple[int, ...] = ()
    joins: tuple[int, ...] = ()
    module: str | None = None


class Audit(NamedTuple):
    """A comparison of a batch with the plain loop that has passed.

    Args:
        batch: the number of that batch, counting from 0.
        error: the largest relative difference in its gradient, loss, outputs and buffers.
        share: of its samples that were compared. It is below 1 if the memory or the disk had no room for all.
    """

    batch: int
    error: float
    share: float = 1.0

    def __str__(self) -> str:
        compared = f"batch {self.batch}" if self.share == 1 else f"{self.share:.0%} of batch {self.batch}"
        return f"{compared} passed an audit within {self.error:.1g}"


@dataclass(frozen=True)
class Schedule:
    """How a batch runs, and why. Printing it gives one line.

    Attributes:
        name: ``"serial"``, ``"tick-tock"``, ``"split backward"``, ``"layer by layer"``, ``"inside modules"``,
            ``"model parallel"`` or ``"asynchronous"``; ``"undecided"`` before the first batch.
        microbatches: the number of microbatches; 1 for a whole batch. Inside modules, the most that one call has.
        waves: the number of waves that overlap.
        actions: what the executor runs; empty under an asynchronous rule.
        trimmed: whether padding is removed from the microbatches, or skipped inside the model.
        reason: why this schedule was chosen, with details of the checks that the printed line leaves out.
        computed: the share of the tokens that skipping has left to the linear layers, weighted by their sizes.
        rewritten: which of ``"fast dropout"``, ``"fast attention"``, ``"packed attention"``, ``"fast products"``,
            ``"widened products"``, ``"fused GELU"``, ``"chunked loss"``, ``"channels-last"``, ``"shared prefixes"``,
            ``"fused heads"`` and ``"quantized layers"`` have changed an operator.
        audit: the last one that this kind of batch has passed, if any has. What runs as in the plain loop needs none.
        kept: the share of the tokens, padding included, that trimming has left. ``computed`` is a share of these.
            What the model does not compute on, such as the labels of audio, counts as left.
        batches: how many whole batches of one update have overlapped, this one included. The ``microbatch`` of an
            action is then the index of a batch.
    """

    name: str
    microbatches: int = 1
    waves: int = 1
    actions: tuple[Action, ...] = ()
    trimmed: bool = False
    reason: str = ""
    computed: float = 1.0
    rewritten: tuple[str, ...] = ()
    audit: Audit | None = None
    kept: float = 1.0
    batches: int = 1

    @property
    def saved(self) -> float:
        """An estimate of the share of the work on tokens that trimming and skipping have saved together."""
        return 1 - self.kept * self.computed

    def __str__(self) -> str:
        if self.name == "undecided":
            return "undecided: the schedule is chosen at the first batch"
        batches = "whole batches" if self.microbatches == 1 else f"{self.microbatches} microbatches"
        waves = "1 wave" if self.waves == 1 else f"{self.waves} waves"
        percent = min(round(100 * self.saved), 99)  # 100% would read as if nothing had run
        saved = f", {percent}% less work on tokens" if percent else ""
        reason = self.reason
        for finding, conclusion in _CONCLUSIONS.items():
            reason = re.sub(finding, conclusion, reason)
        audited = f"; {self.audit}" if self.audit else ""
        name = self.name if self.batches == 1 else f"{self.name} over {self.batches} batches"
        return f"{batches}, {waves} ({name}){saved}: {reason}{audited}"
