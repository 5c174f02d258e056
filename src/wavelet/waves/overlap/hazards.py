"""Keeps a forward from disturbing the backwards that run beside it.

In the plain loop those backwards have ended when the forward begins. So the forward waits for their end before it:

1. Writes to memory that they read, as ``self.codebook.data.lerp_(means, 0.01)`` does, or replaces its data. That
   includes activations, which the next forward reaches if it carries a state over.
2. Reads or writes a ``.grad``, or runs a backward of its own.
3. Freezes a parameter, or gives it a gradient hook.

A write to a NumPy array behind a saved tensor is no call of torch's. It is found afterwards, and raises an error.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from wavelet._utils._torch.ambient import Bystander
from wavelet._utils._torch.dropped_arguments import with_dropped_arguments
from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.tensors import is_operator, mutable_arguments
from wavelet.model.graph import SavedByNode
from wavelet.model.writes import has_own_storage, is_write, written_by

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
        self._copies: list[tuple[Tensor, Tensor]] = []

    def add(self, nodes: Sequence[SavedByNode]) -> None:
        """Note what the backward of the latest forward will read."""
        self._copies = []
        for saved in nodes:
            self._storages.update(_storages_of(saved.tensors))
            # Memory that cannot be resized is shared with a NumPy array, or is not torch's.
            shared = (tensor.detach() for tensor in saved.activations if not tensor.untyped_storage().resizable())
            self._copies += ((tensor, tensor.clone()) for tensor in shared)

    def require_no_hidden_write(self) -> None:
        """After a forward, raise if it has changed a saved tensor without waiting."""
        if not all(tensor.allclose(earlier, 0, 0, equal_nan=True) for tensor, earlier in self._copies):
            _raise_hidden_write()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = with_dropped_arguments(func, kwargs) or {}
        self._before_call()
        if self._disturbs(func, args, kwargs):
            with without_modes():
                self.require_no_hidden_write()
                self._copies = []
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
            written = _implicitly_written(func, args, kwargs)
        else:
            return False
        with without_modes():
            return any(storage in self._storages for storage in _storages_of(written))


def _storages_of(tensors: Iterable[Tensor]) -> set[torch.UntypedStorage]:
    return {tensor.untyped_storage() for tensor in tensors if has_own_storage(tensor)}


def _implicitly_written(func: Any, args: Any, kwargs: dict[str, Any]) -> list[Any]:
    """Return the running statistics that one of `_NORMS` updates, or what an operator of ``torch.ops`` may write to."""
    if func is F.batch_norm:
        return list(args[1:3]) if kwargs["training"] else []
    if func is F.instance_norm:
        return [kwargs["running_mean"], kwargs["running_var"]] if kwargs["use_input_stats"] else []
    return mutable_arguments(func, args, kwargs)


def _raise_hidden_write() -> NoReturn:
    raise RuntimeError(
        "a forward has written through NumPy to a tensor that the backward beside it reads, so this gradient may be "
        "wrong: give each forward an array of its own, or pass waves=1."
    )
