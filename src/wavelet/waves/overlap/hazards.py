"""Keeps a forward from disturbing the backwards that run beside it.

In the plain loop those backwards have ended when the forward begins. So the forward waits for their end before it:

1. Writes to memory that they read, as ``self.codebook.data.lerp_(means, 0.01)`` does, or replaces its data. That
   includes activations, which the next forward reaches if it carries a state over.
2. Reads or writes a ``.grad``, or runs a backward of its own.
3. Freezes a parameter, or gives it a gradient hook.

No call of torch's shows a write to a NumPy array, or to a variable that a gradient hook reads. So a backward that has
such an array or such a hook runs alone.
"""

import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from wavelet._utils._torch.ambient import Bystander
from wavelet._utils._torch.backward_hooks import is_wavelets
from wavelet._utils._torch.dropped_arguments import with_dropped_arguments
from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.tensors import is_operator
from wavelet.model.graph import SavedByNode
from wavelet.model.writes import has_own_storage, implicitly_written, is_write, written_by

_ALWAYS = frozenset(
    {
        Tensor.backward,
        torch.autograd.backward,
        Tensor.grad.__get__,  # type: ignore[union-attr]
        Tensor.grad.__set__,  # type: ignore[union-attr]
    }
)
_ON_PARAMETERS = frozenset(
    {
        Tensor.data.__set__,  # type: ignore[attr-defined]
        Tensor.requires_grad.__set__,  # type: ignore[attr-defined]
        Tensor.requires_grad_,
        Tensor.register_hook,
        Tensor.register_post_accumulate_grad_hook,
    }
)
_MAY_RENORMALIZE = frozenset({F.embedding, F.embedding_bag})
_NORMS = frozenset({F.batch_norm, F.instance_norm})
_AS_GOOD_AS_WRITES = frozenset({Tensor.data.__set__, Tensor.numpy, Tensor.__array__})  # type: ignore[attr-defined]
"""Setting ``.data`` gives a saved tensor other memory. The others expose it to NumPy, whose writes are invisible."""


class Hazards(TorchFunctionMode, Bystander):
    """The function mode around each forward of one schedule.

    Args:
        wait: Returns when all backwards that have started have ended.
        before_call: Is called before each of torch's functions.
    """

    def __init__(self, wait: Callable[[], None], before_call: Callable[[], None]) -> None:
        self._wait = wait
        self._before_call = before_call
        self._storages: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()
        self._has_hook = False

    def add(self, nodes: Sequence[SavedByNode]) -> str:
        """Note what the backward of the latest forward will read. Return why it must run alone, if it must."""
        if self._has_hook:
            return "the forward registers a gradient hook"
        for saved in nodes:
            self._storages.update(_storages_of(saved.tensors))
            if not all(tensor.untyped_storage().resizable() for tensor in saved.activations):
                return "the backward reads a tensor whose memory is shared with NumPy"
        return ""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = with_dropped_arguments(func, kwargs) or {}
        self._before_call()
        if func is Tensor.register_hook and not is_wavelets(*args[1:], **kwargs):
            self._has_hook = True
        if self._disturbs(func, args, kwargs):
            with without_modes():
                self._wait()
        return func(*args, **kwargs)

    def _disturbs(self, func: Any, args: Any, kwargs: dict[str, Any]) -> bool:
        if func in _ALWAYS or (func in _ON_PARAMETERS and isinstance(args[0], torch.nn.Parameter)):
            return True
        if func in _MAY_RENORMALIZE:
            return kwargs.get("max_norm") is not None
        if func in _AS_GOOD_AS_WRITES:
            written = args[:1]
        elif is_write(func, kwargs):
            written = written_by(func, args, kwargs)
        elif func in _NORMS or is_operator(func):
            written = implicitly_written(func, args, kwargs)
        else:
            return False
        with without_modes():
            return any(storage in self._storages for storage in _storages_of(written))


def _storages_of(tensors: Iterable[Tensor]) -> set[torch.UntypedStorage]:
    return {tensor.untyped_storage() for tensor in tensors if has_own_storage(tensor)}
