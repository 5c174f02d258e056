"""The interface that orders the kernels of overlapping batches. `wavelet.devices.cuda.TwoStreams` is its GPU form."""

from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch import Tensor


class Streams:
    """Orders the batches of one update. This base class does nothing, since CPU kernels are synchronous.

    Attributes:
        share_memory: Whether one wave can reuse the memory that the other has freed.
    """

    share_memory = True

    def update(self) -> AbstractContextManager[Any]:
        """Return a context for all batches of an update. After it, the caller may use their results."""
        return nullcontext()

    def forward(self, index: int) -> AbstractContextManager[Any]:
        """Return a context for the forward of batch ``index``, which is ordered after the previous forward."""
        return nullcontext()

    def backward(self, index: int, leaves: Iterable[Tensor]) -> AbstractContextManager[Any]:
        """Return a context for a batch's backward, which adds to each leaf's gradient after the earlier backwards."""
        return nullcontext()

    def keep_for_backward(self, tensors: Iterable[Tensor]) -> None:
        """Keep other waves from reusing the memory of this forward's saved tensors until its backward has run."""

    def mark(self) -> object:
        """Return what `follow` needs to wait for all that this wave has launched so far."""
        return None

    def follow(self, mark: object) -> None:
        """Let this wave's next launches wait for a `mark`."""
