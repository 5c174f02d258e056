"""The `Step` of an asynchronous rule, which gives a submitted batch's loss and outputs and waits for its update."""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from wavelet._utils.waiting import Turns
from wavelet.devices import HostValue
from wavelet.engine.asynchronous.wave import WaveTask
from wavelet.engine.common.step import LostBatchError, Step
from wavelet.microbatches.merging import joined


@dataclass(frozen=True)
class SubmittedPart:
    """A part of a batch whose forward has run.

    Args:
        task: The backward and update that a wave runs for this part.
        numbers: The indices of the part's samples, if the batch was divided.
        loss: The part's loss, or None if it has no samples.
        outputs: The loss function's other outputs, detached.
    """

    task: WaveTask
    numbers: Sequence[int] | None
    loss: HostValue | None
    outputs: Mapping[str, Any]


class StepInFlight(Step):
    """The result of ``engine.step(batch)``, whose forward has run but whose backward and update may be pending.

    Args:
        parts: The pieces into which the batch was divided among the waves; one for a whole batch.
        turns: Lets `wait` block until a wave is done, and knows which batches a failure has ended.
        single: The names of the outputs that do not have an entry for each sample.
    """

    def __init__(self, number: int, parts: Sequence[SubmittedPart], turns: Turns, single: Collection[str]) -> None:
        self.number = number
        self._single = single
        self._parts = parts
        self._last = parts[-1].task.number
        self._turns = turns

    @property
    def loss(self) -> float:
        """The unscaled loss of the whole batch, which may be ``nan``. Reading it waits only for the forward."""
        self._raise_if_lost()
        losses = [
            (part.task.share.size, part.loss.item()) for part in self._parts if part.loss and part.task.share.size
        ]
        if len(losses) == 1:
            return losses[0][1]
        return sum(share * loss for share, loss in losses) / sum(share for share, _ in losses) if losses else math.nan

    @cached_property
    def outputs(self) -> Mapping[str, Any]:
        """The other entries of the mapping that the loss function returned, detached; empty for a plain loss.

        If the batch was divided, per-sample tensors and lists are reassembled. Any other output, such as an accuracy,
        has one value per part: take their mean or their sum.
        """
        parts = [part for part in self._parts if part.loss]
        if len(parts) < 2:
            return parts[0].outputs if parts else {}
        together: dict[str, Any] = {}
        for name in dict.fromkeys(name for part in parts for name in part.outputs):
            having = [part for part in parts if name in part.outputs]
            numbers = [() if name in self._single else part.numbers or () for part in having]
            together[name] = joined([part.outputs[name] for part in having], numbers)
        return together

    @property
    def grad_norm(self) -> float | None:
        """Wait for the update that the batch ends, if any, and return its gradient norm."""
        self.wait()
        norm = self._parts[-1].task.grad_norm
        return None if norm is None else norm.item()

    @property
    def done(self) -> bool:
        return all(part.task.done for part in self._parts)

    def wait(self) -> None:
        """Block until the batch's backward is done, and its update too if the batch ends one.

        Any thread may wait. With activation checkpointing, other threads keep waiting until the thread that submits
        batches calls the engine again.

        Raises:
            NoProgressError: No wave has made progress for the engine's ``timeout`` seconds.
        """
        self._turns.wait(lambda: self.done or self._turns.lost(self._last), lambda: f"batch {self.number}")
        self._raise_if_lost()

    def __repr__(self) -> str:
        state = "done" if self.done else "lost" if self._turns.lost(self._last) else "in flight"
        return f"<Step {self.number}, {state}>"

    def _raise_if_lost(self) -> None:
        if not self.done and self._turns.lost(self._last):
            raise LostBatchError(f"batch {self.number} was lost: its update never happened.") from self._turns.failure
