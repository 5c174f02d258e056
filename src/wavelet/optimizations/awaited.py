"""Finds the calls that may change a tensor which a deferred operator has yet to read, without counting a write.

For example, a step assigns averaged weights to ``weight.data``, runs the model, and assigns the old weights again. The
output layer is still deferred then, and the weight's version has not changed. So that layer must run before the second
assignment.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from weakref import WeakKeyDictionary

from torch import Tensor, UntypedStorage, nn

from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.tensors import base_of
from wavelet.model.writes import WRITERS, has_own_storage, written_by

_ASSIGN_DATA = Tensor.data.__set__  # type: ignore[attr-defined]
_HAND_OUT_MEMORY = frozenset({Tensor.numpy, Tensor.__array__, Tensor.__dlpack__})
MAY_WRITE = WRITERS | _HAND_OUT_MEMORY | {_ASSIGN_DATA}
"""The functions that may change a tensor without an ``out`` or an ``inplace`` argument."""


def memory_of(tensor: Tensor) -> int:
    """Return the address of a tensor's values, or 0 if it has none of its own.

    That shows ``torch.utils.swap_tensors``, which no mode sees.
    """
    if type(tensor) not in (Tensor, nn.Parameter):
        return 0
    with without_modes():
        try:
            return tensor.data_ptr()
        except RuntimeError:  # it is sparse, or inside ``torch.vmap``
            return 0


class AwaitedTensors:
    """The tensors that the deferred operators of one attempt read."""

    def __init__(self) -> None:
        self._owners: WeakKeyDictionary[UntypedStorage, set[int]] = WeakKeyDictionary()  # the ids of their bases

    def add(self, tensors: Sequence[Tensor]) -> None:
        """Note the tensors that an operator will read."""
        with without_modes():  # a weak reference to the tensor itself would make ``swap_tensors`` raise
            for tensor in filter(has_own_storage, tensors):
                self._owners.setdefault(tensor.untyped_storage(), set()).add(_owner_of(tensor))

    def may_change_unnoticed(self, func: Any, args: Any, kwargs: dict[str, Any]) -> bool:
        """Whether a call may change one of the tensors in a way that its version does not show."""
        if func == _ASSIGN_DATA:
            return True
        if func in _HAND_OUT_MEMORY:
            return has_own_storage(args[0]) and args[0].untyped_storage() in self._owners
        for target in written_by(func, args, kwargs):
            owners = self._owners.get(target.untyped_storage())
            # Only the views of one base share a version, and ``.data`` is no such view. Inference tensors have none.
            if owners is not None and (owners != {_owner_of(target)} or target.is_inference()):
                return True
        return False


def _owner_of(tensor: Tensor) -> int:
    base = base_of(tensor)
    return id(tensor if base is None else base)
