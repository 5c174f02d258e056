"""The values behind an image tensor, and how they get the plain loop's layout when other code needs them.

Exposing a tensor replaces its memory, and keeps the tensor itself. So it keeps its place in the graph and its count of
writes, and the nodes that have saved it read the new memory. They see a write through ``.data`` as torch's would.
"""

import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.ambient import never_compiled
from wavelet._utils._torch.autograd import is_in_backward
from wavelet._utils._torch.interception import is_in_checkpoint, outside_transforms, without_modes
from wavelet._utils._torch.nodes import redirect_saved_result
from wavelet._utils._torch.tensors import storage_id, version_of, without_dispatch_modes
from wavelet.devices.convolutional.strides import with_usual_strides
from wavelet.tape.images.gradients import in_usual_order

with torch.inference_mode(False):
    _ZERO = torch.zeros((), dtype=torch.float32, device="cpu")
    """All elements of a tensor whose memory was dropped are this one."""
_EXPOSING = threading.RLock()


class Exposure:
    """Tells autograd nodes whether other code has got a tensor, without keeping that tensor alive."""

    __slots__ = ("has_happened",)

    def __init__(self) -> None:
        self.has_happened = False


class HiddenImages:
    """The state of an image tensor. It lives as long as the user's code can reach that tensor.

    Args:
        values: An ordinary channels-last tensor with its graph. No other code has it until it is exposed.
        is_converted: Whether the plain loop's tensor has the usual strides. Otherwise it is channels-last too.

    Attributes:
        origin: The `wavelet.tape.images.origins.Origin` of the values, if they can be computed again.
        is_read: Whether an operator has read the hidden values, and so may send them a channels-last gradient.
        is_saved: Whether a node may need their memory.
        is_recomputed: Whether a node has saved the tensor, but computes its values again if their memory is dropped.
        is_source: Whether other values are computed again from these, which no write may therefore reach.
        result_slot: An empty tensor that the node of a fused ReLU has saved. It gets the exposed values.
        whole: The state of the tensor that this one was split from.
        parts: The views into which this one was split, each with its dimension and its start there.
        exposed_version: The count of writes at the exposure.
    """

    origin: Any = None
    is_read = is_saved = is_recomputed = is_source = False
    result_slot: Tensor | None = None
    whole: HiddenImages | None = None
    parts: Sequence[tuple[Tensor, int, int]] = ()
    exposed_version: int | None = None
    _recomputed_memory: Tensor | None = None
    _is_python_ending = staticmethod(sys.is_finalizing)  # by then this file's globals may be gone

    def __init__(self, values: Tensor, *, is_converted: bool) -> None:
        self.values = values
        self.is_converted = is_converted
        self.exposure = Exposure()

    def part(self, view: Tensor, dim: int, start: int) -> HiddenImages:
        """Return the state of a view from a split of these values. They are exposed together."""
        state = HiddenImages(view, is_converted=self.is_converted)
        state.whole, state.exposure = self, self.exposure
        self.parts = [*self.parts, (view, dim, start)]
        return state

    def read(self, *, is_saved: bool) -> Tensor:
        """Return the values for an operator that may get them hidden, and whose node may need their memory."""
        self.is_read = True
        self.is_saved |= is_saved
        return self.values

    def expose(self) -> Tensor:
        """Return the values as the plain loop has them."""
        if self.exposed_version is None:
            with _EXPOSING, _unobserved():
                if self.exposed_version is None:
                    self._expose()
        return self.values

    def _expose(self) -> None:
        values = self.values
        if self.whole is not None:
            self.whole.expose()
        else:
            with torch.inference_mode(values.is_inference()):
                self._replace_memory()
        if self.is_read and self.is_converted and values.requires_grad:
            values.register_hook(in_usual_order)  # it is the first, so the user's hooks get its result
        self.origin = None
        self.exposure.has_happened = True
        self.exposed_version = version_of(values)

    def _replace_memory(self) -> None:
        values = self.values
        old = new = values.data
        if self.is_converted:
            new = with_usual_strides(old)
        elif self.is_source:
            new = old.clone()
        if self.result_slot is not None:
            self.result_slot.data, self.result_slot = new, None
        if new is old:
            return
        values.data = new
        for view, dim, start in self.parts:
            view.data = new.narrow(dim, start, view.size(dim))
        redirect_saved_result(values.grad_fn, values.detach())
        if self.is_saved and is_in_checkpoint() and is_in_backward():
            self._recomputed_memory = old

    def drop_memory(self) -> None:
        """Free the values, which the nodes that have saved the tensor can compute again."""
        self.values.data = _ZERO.expand(self.values.shape)

    @never_compiled(callees_too=True)
    def __del__(self) -> None:
        if self._is_python_ending():
            return
        if self.is_recomputed and not self.is_saved and not self.exposure.has_happened:
            with _unobserved(), torch.inference_mode(False):
                self.drop_memory()
        elif self._recomputed_memory is not None:
            # A recomputation saves aliases, which have kept the old memory, and must see a write through ``.data``.
            with _unobserved(), torch.no_grad():
                if self.values.shape == self._recomputed_memory.shape:
                    self._recomputed_memory.copy_(self.values)


@contextmanager
def _unobserved() -> Iterator[None]:
    """Surround operators that the plain loop does not have, and that may run inside any mode or transform."""
    with without_modes(), outside_transforms(), without_dispatch_modes():
        yield


def is_dropped(saved: Tensor) -> bool:
    """Whether a saved tensor has only zeros in the place of its values.

    Pass a view of it, since the garbage collector may drop the memory of the tensor itself at any time.
    """
    return storage_id(saved) == storage_id(_ZERO)
