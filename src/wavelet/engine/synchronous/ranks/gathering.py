"""Decides whether to gather all weights of an FSDP2 model for a batch, so that the batch can run as microbatches.

Gathering holds all weights and gradients, and microbatches hold fewer activations. It is done only where that takes no
more memory than the largest whole batch has. For example, 300 MB of weights and as much of gradients need a batch whose
activations take 800 MB or more, of which microbatches are expected to save three quarters.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from wavelet.batch.cost import elements_of
from wavelet.decisions.refusal import Code, Refusal
from wavelet.decisions.stored import REFUSAL, Key, StoredRecord
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.model import Model

_TOO_LARGE = Refusal(Code.MORE_MEMORY, "FSDP's gathered weights would take more memory than microbatches save")
_FIRST_BATCH = Refusal(
    Code.COMMUNICATES, "under FSDP the first batch runs whole, which shows how much memory microbatches would save"
)
_ON_OTHER_RANK = Refusal(Code.OTHER_RANK, "another rank keeps its batch whole under FSDP")
_SAVED = 0.75
"""The share of the activations that microbatches are assumed to save, before their sizes are known."""
_BACK_OFF = 4
"""The base of the backoff: after objections the ranks wait 0, 3, 15, ... batches, as each try may gather in vain."""


@dataclass
class Gathering(StoredRecord):
    """The state that decides whether the weights are gathered for the next batch.

    Args:
        per_element: The bytes of activations for each element of a batch, as measured on a whole batch.
        largest: The number of elements in this rank's largest batch so far.
        wait: The number of batches that stay whole before the ranks try again. It is the same on all ranks.
        num_failures: The number of consecutive tries to which some rank has objected.
        refusal: The reason why the weights were not gathered at the last try.
    """

    per_element: Annotated[float, Key("per_element")] = 0.0
    largest: Annotated[int, Key("largest")] = 0
    wait: Annotated[int, Key("wait")] = 1
    num_failures: Annotated[int, Key("failures")] = 0
    refusal: Annotated[Refusal, Key("reason", REFUSAL)] = _FIRST_BATCH

    def note_batch(self, elements: int) -> None:
        """Update the size of the largest batch."""
        self.largest = max(self.largest, elements)

    def note_activations(self, activation_bytes: int, elements: int) -> None:
        """Record the activation memory of a whole batch."""
        self.per_element = activation_bytes / max(1, elements)

    def take_turn(self) -> bool:
        """Return whether the ranks try to gather for this batch. If not, count down the wait."""
        if not self.wait:
            return True
        self.wait -= 1
        return False

    def objection_before(self, model: Model) -> Refusal | None:
        """Return this rank's objection to gathering, estimated before the microbatches are known, or None."""
        return None if self._fits(model, (1 - _SAVED) * self.largest) else _TOO_LARGE

    def objection_to(self, choice: BatchChoice, model: Model) -> Refusal | None:
        """Return this rank's objection to running the chosen microbatches with gathered weights, or None."""
        split = choice.split
        sizes = sorted(elements_of(microbatch.batch) for microbatch in split.microbatches)
        if self._fits(model, sum(sizes[-choice.schedule.waves :])):  # each wave holds one microbatch
            return None
        return split.refusal or _TOO_LARGE

    def note_objection(self, objection: Refusal | None) -> None:
        """Back off after an objection. ``objection`` is this rank's, or None if only another rank has objected."""
        self.refusal = objection or _ON_OTHER_RANK
        self.wait = _BACK_OFF**self.num_failures - 1
        self.num_failures += 1

    def note_success(self) -> None:
        """Reset the backoff, since a batch runs with gathered weights."""
        self.num_failures = 0

    def _fits(self, model: Model, elements: float) -> bool:
        """Whether all weights and gradients, and the activations of ``elements``, fit the largest batch's memory."""
        held = 0
        for parameter in model.parameters:
            copies = 2 if parameter.requires_grad else 1
            held += copies * parameter.numel() * parameter.element_size()  # a DTensor counts all of its shards
        return held <= self.per_element * (self.largest - elements)
