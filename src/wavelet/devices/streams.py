"""Where the batches of one update launch their kernels. `wavelet.devices.cuda.TwoStreams` is the form for a GPU."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch import Tensor


class Streams:
    """On a CPU a kernel has ended when its call returns, so nothing is left to order.

    Attributes:
        share_memory: whether one wave can take the memory that the other has freed.
    """

    share_memory = True

    def update(self) -> AbstractContextManager[Any]:
        """Surround all batches. Afterwards the caller may use whatever they have made."""
        return nullcontext()

    def forward(self, index: int) -> AbstractContextManager[Any]:
        """Surround the forward of a batch, which follows the forward before it."""
        return nullcontext()

    def backward(self, index: int, leaves: Iterable[Tensor]) -> AbstractContextManager[Any]:
        """Surround its backward, which adds to the gradient of each leaf after the earlier backwards have."""
        return nullcontext()

    def keep_for_backward(self, tensors: Iterable[Tensor]) -> None:
        """Keep the memory of what this forward has saved from any other wave, until its backward has run."""

    def mark(self) -> object:
        """Return what `follow` needs to wait for all that this wave has launched so far."""
        return None

    def follow(self, mark: object) -> None:
        """Let this wave's next launches wait for a `mark`."""
