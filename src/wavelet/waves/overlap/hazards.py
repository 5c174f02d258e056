"""Keeps a forward from disturbing the backward of the batch before it.

In the plain loop that backward has ended when the forward begins. If the two overlap, the forward must not:

1. Write to memory that the backward reads, as ``self.codebook.data.lerp_(means, 0.01)`` does, or replace its data. That
   includes activations, which the next forward reaches if it carries a state over.
2. Read or write a ``.grad``, or run a backward of its own.
3. Freeze or change a parameter.
4. Register a gradient hook, which would run beside the next forward.

Each of these is stopped before it happens. Some writes that no call shows are found afterwards: those to a NumPy array
behind a tensor, those of BatchNorm to statistics that the backward reads, and those that advance a parameter's version.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Sequence, Set
from typing import Any, NoReturn

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.tensors import is_operator, mutable_arguments, version_of
from wavelet.decisions.refusal import OWN_BACKWARD, Code, Feature, Refusal, Refused
from wavelet.devices.host import Alarms
from wavelet.model.graph import SavedByNode
from wavelet.model.writes import has_own_storage, is_write, written_by

_WRITES = Refusal(Code.WRITES_IN_PLACE, "the forward writes to a tensor that the previous batch's backward reads")
_USES_GRADIENT = Refusal(Code.CHANGES_STATE, "the loss uses a tensor's .grad")
_CHANGES_PARAMETER = Refusal(Code.CHANGES_STATE, "the forward freezes a parameter, changes it or gives it to NumPy")
_RENORMALIZES = Refusal(Code.WRITES_IN_PLACE, "an embedding with max_norm writes to its weight")
_HOOKS = Refusal(Code.HOOK, "the forward registers a gradient hook")

_ON_ANY_TENSOR: dict[Any, Refusal] = {
    **dict.fromkeys((Tensor.backward, torch.autograd.backward), OWN_BACKWARD),
    **dict.fromkeys((Tensor.register_hook, Tensor.register_post_accumulate_grad_hook), _HOOKS),
    **dict.fromkeys((Tensor.grad.__get__, Tensor.grad.__set__), _USES_GRADIENT),  # type: ignore[union-attr]
}
_ON_PARAMETERS = {
    Tensor.data.__set__: _CHANGES_PARAMETER,  # type: ignore[attr-defined]
    Tensor.requires_grad.__set__: _CHANGES_PARAMETER,  # type: ignore[attr-defined]
    Tensor.requires_grad_: _CHANGES_PARAMETER,
}
_MAY_RENORMALIZE = frozenset({F.embedding, F.embedding_bag})
_NORMS = frozenset({F.batch_norm, F.instance_norm})
_AS_GOOD_AS_WRITES = frozenset({Tensor.data.__set__, Tensor.numpy, Tensor.__array__})  # type: ignore[attr-defined]
"""Setting ``.data`` gives a saved tensor other memory. The others expose it to NumPy, whose writes are invisible."""


class Hazards:
    """Tracks the memory that one backward reads, and raises `Refused` if the overlapping forward would disturb it.

    Args:
        nodes: The nodes of the backward's graph with their saved tensors; empty before the first forward.
        weights: The storages of the model's parameters. No forward may write to those, since an audit of two batches
            could not undo what NumPy writes.
    """

    def __init__(self, nodes: Sequence[SavedByNode], weights: Set[torch.UntypedStorage]) -> None:
        self._weights = weights
        self._storages: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()
        self._versions: list[tuple[Tensor, int]] = []
        self._copies: list[tuple[Tensor, Tensor]] = []
        for saved in nodes:
            self._versions += ((parameter, version_of(parameter)) for parameter in saved.parameters)
            self._storages.update(storages_of(saved.parameters))  # some may be outside the model
            hidden = list(saved.statistics)
            for tensor in saved.activations:
                storage = tensor.untyped_storage()
                self._storages.add(storage)
                if not storage.resizable():  # its memory is shared with a NumPy array, or is not torch's
                    hidden.append(tensor.detach())
            self._copies += ((tensor, tensor.clone()) for tensor in hidden)

    def before_call(self, func: Any, args: Any, kwargs: dict[str, Any]) -> None:
        """Check a torch call of the forward before it runs."""
        if func in _ON_ANY_TENSOR:
            _refuse(_ON_ANY_TENSOR[func])
        if func in _ON_PARAMETERS and isinstance(args[0], nn.Parameter):
            _refuse(_ON_PARAMETERS[func])
        if func in _MAY_RENORMALIZE and kwargs.get("max_norm") is not None:
            _refuse(_RENORMALIZES)
        if is_write(func, kwargs) or func in _AS_GOOD_AS_WRITES:
            with without_modes():
                storages = storages_of(args[:1] if func in _AS_GOOD_AS_WRITES else written_by(func, args, kwargs))
            if not storages.isdisjoint(self._weights):
                _refuse(_CHANGES_PARAMETER)
            self._require_unread(storages)
        elif func in _NORMS or is_operator(func):
            with without_modes():
                self._require_unread(storages_of(_implicitly_written(func, args, kwargs)))

    def after_forward(self, alarms: Alarms) -> None:
        """Detect writes that no torch call revealed, whose results the backward may have read."""
        if any(version_of(parameter) != version for parameter, version in self._versions):
            _refuse(_WRITES)
        for tensor, earlier in self._copies:
            alarms.add((tensor != earlier).any(), lambda: _refuse(_WRITES))

    def _require_unread(self, storages: Iterable[torch.UntypedStorage]) -> None:
        if any(storage in self._storages for storage in storages):
            _refuse(_WRITES)


def storages_of(tensors: Iterable[Tensor]) -> set[torch.UntypedStorage]:
    """Return the storages of the dense tensors among ``tensors``."""
    return {tensor.untyped_storage() for tensor in tensors if has_own_storage(tensor)}


def _implicitly_written(func: Any, args: Any, kwargs: dict[str, Any]) -> list[Any]:
    """Return the running statistics that one of `_NORMS` updates, or what an operator of ``torch.ops`` may write to."""
    if func is F.batch_norm:
        return list(args[1:3]) if kwargs["training"] else []
    if func is F.instance_norm:
        return [kwargs["running_mean"], kwargs["running_var"]] if kwargs["use_input_stats"] else []
    return mutable_arguments(func, args, kwargs)


def _refuse(refusal: Refusal) -> NoReturn:
    raise Refused(*refusal.of(Feature.OVERLAP))
