"""What the engine returns for a batch: its loss, its other outputs and the gradient norm."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from wavelet.devices import HostValue


class LostBatchError(RuntimeError):
    """Under an asynchronous rule, an error ended the engine while this batch was in flight, so its update was lost."""


class Step(ABC):
    """The result of ``engine.step(batch)`` or ``engine.backward(batch)``.

    By default all work is done when the call returns. Under an asynchronous rule only the forward may be, and `loss`,
    `grad_norm` and `wait` raise `LostBatchError` if the backward or the update then fails.

    Attributes:
        number: The batch's number, counted from 0.
    """

    number: int

    @property
    @abstractmethod
    def loss(self) -> float:
        """The loss of the whole batch, not scaled; ``nan`` where the model gave that."""

    @property
    @abstractmethod
    def outputs(self) -> Mapping[str, Any]:
        """The other entries of the mapping that the loss function returned, detached; empty for a plain loss.

        They are the plain loop's. For a batch that is split on request they have the whole batch's order and shape,
        with zeros where padding was trimmed. If it was split without a passed check, or by ``update="predicted"``, an
        entry that has no value per sample, such as an accuracy, has one value per microbatch.
        """

    @property
    @abstractmethod
    def grad_norm(self) -> float | None:
        """The gradient norm before clipping; None without ``clip_grad_norm``, or if no update followed the batch."""

    @property
    @abstractmethod
    def done(self) -> bool:
        """Whether `wait` would return at once."""

    @abstractmethod
    def wait(self) -> None:
        """Return when the batch's backward is done, and the update too if one follows it."""


class FinishedStep(Step):
    """A step whose work was done, or launched on the GPU, before the call returned.

    The ``loss`` and the gradient's ``norm`` are scalars that may still be on their way from a GPU. Only reading them
    waits.
    """

    def __init__(
        self,
        number: int,
        loss: HostValue,
        outputs: Mapping[str, Any],
        norm: HostValue | None,
        num_microbatches: int = 1,
    ) -> None:
        self.num_microbatches = num_microbatches
        self.number, self._loss, self._outputs, self._norm = number, loss, outputs, norm

    @property
    def loss(self) -> float:
        return self._loss.item()

    def loss_without_waiting(self) -> Tensor | float:
        """Return the loss, which stays a tensor on a GPU."""
        return self._loss.without_waiting()

    @property
    def outputs(self) -> Mapping[str, Any]:
        return self._outputs

    @property
    def grad_norm(self) -> float | None:
        return None if self._norm is None else self._norm.item()

    @property
    def done(self) -> bool:
        return True

    def wait(self) -> None:
        return

    def __repr__(self) -> str:
        return f"<Step {self.number}, done>"
