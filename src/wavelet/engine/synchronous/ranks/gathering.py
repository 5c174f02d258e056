"""Whether a sharded model is gathered whole for a batch, so that it can run as microbatches.

Gathering holds all weights and gradients, and microbatches hold fewer activations. It is done only where that takes no
more memory than the largest whole batch has. For example, 300 MB of weights and as much of gradients need a batch whose
activations take 800 MB or more, of which microbatches are expected to save three quarters.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from wavelet.engine.synchronous.choosing.choice import BatchChoice
from wavelet.engine.synchronous.model import Model
from wavelet.waves.batch.cost import elements_of
from wavelet.waves.refusal import Code, Refusal, refusal_from_state, refusal_to_state

_TOO_LARGE = Refusal(Code.MORE_MEMORY, "FSDP's gathered weights would take more memory than microbatches save")
_FIRST_BATCH = Refusal(
    Code.COMMUNICATES, "under FSDP the first batch runs whole, which shows how much memory microbatches would save"
)
_ON_OTHER_RANK = Refusal(Code.OTHER_RANK, "another rank keeps its batch whole under FSDP")
_SAVED = 0.75
"""The part of the activations that microbatches are expected to save, before they are known."""
_BACK_OFF = 4
"""After objections the ranks wait for 0, 3, 15, ... batches, since each try may gather in vain."""


@dataclass
class Gathering:
    """What decides whether the next batch gathers.

    Args:
        per_element: the bytes of activations for each element of a batch, as a whole one has shown.
        largest: the elements of this rank's largest batch so far.
        wait: how many batches stay whole before the ranks try again; the same on all of them.
        num_failures: how many tries in a row have met an objection.
        refusal: why the last one has.
    """

    per_element: float = 0.0
    largest: int = 0
    wait: int = 1
    num_failures: int = 0
    refusal: Refusal = _FIRST_BATCH

    def note_batch(self, elements: int) -> None:
        """Count the size of a batch."""
        self.largest = max(self.largest, elements)

    def note_activations(self, activation_bytes: int, elements: int) -> None:
        """Keep what a whole batch has held."""
        self.per_element = activation_bytes / max(1, elements)

    def take_turn(self) -> bool:
        """Whether the ranks try to gather for this batch. Otherwise it counts as one that they have waited."""
        if not self.wait:
            return True
        self.wait -= 1
        return False

    def objection_before(self, model: Model) -> Refusal | None:
        """Return why this rank does not even gather, if it does not."""
        return None if self._fits(model, (1 - _SAVED) * self.largest) else _TOO_LARGE

    def objection_to(self, choice: BatchChoice, model: Model) -> Refusal | None:
        """Return why this rank does not run the microbatches that it has found, if it does not."""
        split = choice.split
        sizes = sorted(elements_of(microbatch.batch) for microbatch in split.microbatches)
        if self._fits(model, sum(sizes[-choice.schedule.waves :])):  # each wave holds one
            return None
        return split.refusal or _TOO_LARGE

    def note_objection(self, objection: Refusal | None) -> None:
        """Wait, because this rank has made ``objection``, or another rank has made one."""
        self.refusal = objection or _ON_OTHER_RANK
        self.wait = _BACK_OFF**self.num_failures - 1
        self.num_failures += 1

    def note_success(self) -> None:
        """Count a batch that runs gathered."""
        self.num_failures = 0

    def state_dict(self) -> dict[str, Any]:
        """Return plain values."""
        return {
            "per_element": self.per_element,
            "largest": self.largest,
            "wait": self.wait,
            "failures": self.num_failures,
            "reason": refusal_to_state(self.refusal),
        }

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> Gathering:
        """Restore what `state_dict` returned."""
        return cls(
            per_element=state["per_element"],
            largest=state["largest"],
            wait=state["wait"],
            num_failures=state["failures"],
            refusal=refusal_from_state(state["reason"]),
        )

    def _fits(self, model: Model, elements: float) -> bool:
        """Whether all weights, their gradients and so many elements' activations fit in the largest batch's memory."""
        held = 0
        for parameter in model.parameters:
            copies = 2 if parameter.requires_grad else 1
            held += copies * parameter.numel() * parameter.element_size()  # a DTensor counts all of its shards
        return held <= self.per_element * (self.largest - elements)
