"""Keeps an ordinary operand as it is now, for an operator that may run later."""

from collections.abc import Callable, Hashable, Sequence
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn

from wavelet._utils._torch.copy_on_write import address_of, lazy_clone, lazy_clones_on_gpu, storage_id_of
from wavelet._utils._torch.tensors import base_of, is_ordinary_class, version_of
from wavelet.tape.errors import LazyTensorError

SMALL = 4096
"""Up to so many elements, a copy takes no longer than finding out whether it can be avoided."""
_WORD_BYTES = 8


class HeldTensor:
    """An operand and a copy of it. A weight's copy shares its memory until either is written.

    A quantized weight gets no copy, since its kernels ask for write access, and nothing trains it. The caller may pass
    a ``copy`` that it has made already.
    """

    __slots__ = "__weakref__", "_facts", "_storage_id", "_version", "copy", "tensor"

    def __init__(self, tensor: Tensor, copy: Tensor | None = None) -> None:
        self.tensor = tensor
        self._version = version_of(tensor)
        self._facts = _facts_of(tensor)
        self.copy = _copy_of(tensor) if copy is None else copy
        self._storage_id = None if self.copy is None else storage_id_of(tensor)

    @property
    def is_large_weight(self) -> bool:
        """Whether a private copy of the operand would take memory that the plain loop does not."""
        return self.copy is not None and self.copy.numel() > SMALL and _is_weight(self.tensor)

    def is_current(self) -> bool:
        """Whether the operand is still as it was."""
        return version_of(self.tensor) == self._version and _facts_of(self.tensor) == self._facts and self._has_values()

    def get(self) -> Tensor:
        """Return the operand as it was, with its gradient. That is the operand itself unless it has changed."""
        if self.is_current():
            return self.tensor
        if self.copy is None:
            raise LazyTensorError("a quantized weight was changed before the padding of its layer was read")
        return self.copy

    def was_written_unseen(self) -> bool:
        """Whether the values have changed without autograd's knowledge, so that torch's backward reads the new ones."""
        return version_of(self.tensor) == self._version and not self._has_values()

    def repeat_unseen_write(self, stand_in: Tensor) -> None:
        """Give a copy the operand's present values."""
        repeat_write(self.tensor, self._storage_id, stand_in)

    def _has_values(self) -> bool:
        tensor, copy = self.tensor, self.copy
        if copy is None:
            return True
        if (tensor.shape, tensor.dtype, tensor.device) != (copy.shape, copy.dtype, copy.device):
            return False
        if tensor.numel() and not tensor.untyped_storage().nbytes():  # as sharding leaves a weight between its uses
            return False
        if address_of(tensor) == address_of(copy) and tensor.stride() == copy.stride():
            return True
        if 0 in copy.stride():
            tensor, copy = distinct_part(tensor), distinct_part(copy)
        return have_same_bits(tensor, copy)


def repeat_write(tensor: Tensor, old_storage_id: int | None, stand_in: Tensor) -> None:
    """Give an old copy of a tensor its present values, in the way in which it got them: written, or assigned.

    A saved view of the copy then shows what one of the tensor would: the written values, but not assigned ones.
    """
    if storage_id_of(tensor) == old_storage_id and tensor.shape == stand_in.shape:
        stand_in.data.copy_(tensor.data)
    else:
        stand_in.data = tensor.data


class LateOperands:
    """The ordinary operands of an operator that runs late.

    It computes with their old values. After a write through ``.data`` or NumPy, its backward must read the new ones.
    """

    def __init__(self) -> None:
        self._stand_ins: list[tuple[HeldTensor, Tensor]] = []

    def get(self, held: HeldTensor) -> Tensor:
        """Return an operand as it was."""
        operand = held.get()
        if operand is not held.tensor and torch.is_grad_enabled() and held.was_written_unseen():
            operand = operand.clone()  # other operators share the held copy
            self._stand_ins.append((held, operand))
        return operand

    def update_before_backward(self, results: Sequence[Any]) -> None:
        """Repeat those writes whenever one of the operator's results gets its gradient."""
        for result in results if self._stand_ins else ():
            if isinstance(result, Tensor) and result.requires_grad:
                result.register_hook(self._repeat_writes)

    def _repeat_writes(self, _gradient: Tensor) -> None:
        for held, stand_in in self._stand_ins:
            held.repeat_unseen_write(stand_in)


class TensorMemo:
    """Remembers what was derived from a GPU's tensors. A write ends a sharing, and so shows without a wait."""

    def __init__(self) -> None:
        self._entries: dict[int, tuple[Tensor | None, Tensor | None, dict[Hashable, Any]]] = {}

    def get[Value](self, tensor: Tensor | None, key: Hashable, derive: Callable[[], Value]) -> Value:
        """Return what ``derive`` has returned for this key and this tensor as it is now, or call it."""
        _, copy, values = self._entries.get(id(tensor), (None, None, None))
        if values is None or (tensor is not None and not _shares_memory(tensor, copy)):
            copies = None if tensor is None else lazy_clones_on_gpu([tensor])
            values = {}
            self._entries[id(tensor)] = tensor, copies[0] if copies else None, values
        if key not in values:
            values[key] = derive()
        value: Value = values[key]
        return value

    def clear(self) -> None:
        """Let go of all tensors."""
        self._entries.clear()


def _shares_memory(tensor: Tensor, copy: Tensor | None) -> bool:
    if copy is None:
        return False
    return address_of(tensor) == address_of(copy) and tensor.shape == copy.shape and tensor.stride() == copy.stride()


_HELD_BY_ID: WeakValueDictionary[int, HeldTensor] = WeakValueDictionary()


def hold_shared(tensor: Tensor) -> HeldTensor:
    """Hold a large operand that many operators may get, such as a mask, with one copy while it does not change."""
    held = _HELD_BY_ID.get(id(tensor))
    if held is None or not _suits_grad_mode(held) or not held.is_current():
        held = _HELD_BY_ID[id(tensor)] = HeldTensor(tensor)
    return held


def distinct_part(tensor: Tensor) -> Tensor:
    """Return a view in which each expanded dimension has the size 1 again."""
    strides = tensor.stride()
    if 0 not in strides:
        return tensor
    return tensor[tuple(slice(1) if stride == 0 else slice(None) for stride in strides)]


def _suits_grad_mode(held: HeldTensor) -> bool:
    """Whether a copy that may be from an evaluation can serve in a graph, if one is recorded now."""
    if held.copy is None or not torch.is_grad_enabled():
        return True
    return held.copy.requires_grad == held.tensor.requires_grad and not held.copy.is_inference()


def _facts_of(tensor: Tensor) -> tuple[Any, ...]:
    return tensor.requires_grad, tensor.shape, tensor.stride(), tensor.dtype


def _is_weight(tensor: Tensor) -> bool:
    return isinstance(tensor, nn.Parameter) or isinstance(base_of(tensor), nn.Parameter)


def _copy_of(tensor: Tensor) -> Tensor | None:
    if not is_ordinary_class(type(tensor)):
        return None
    # Comparing with a real copy would wait for a GPU, however small it is.
    if (tensor.numel() > SMALL or (tensor.is_cuda and tensor.is_floating_point())) and _is_weight(tensor):
        if not tensor.is_floating_point():
            return None
        if (clone := lazy_clone(tensor)) is not None:
            return clone
    if 0 in tensor.stride() and not tensor.requires_grad:
        return distinct_part(tensor).clone().expand(tensor.shape)
    return tensor.clone()


def have_same_bits(first: Tensor, second: Tensor) -> bool:
    """Compare wide integers, which is faster than comparing the elements, and under which NaN equals itself."""
    octets = [tensor.detach().resolve_conj().resolve_neg().contiguous().flatten() for tensor in (first, second)]
    octets = [vector.as_strided(vector.shape, (1,)).view(torch.uint8) for vector in octets]
    are_aligned = not any(len(vector) % _WORD_BYTES or vector.storage_offset() % _WORD_BYTES for vector in octets)
    return torch.equal(*(vector.view(torch.int64) if are_aligned else vector for vector in octets))
