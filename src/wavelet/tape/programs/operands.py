"""Keeps the operands of a block's call as they are, for its backward and for a replay of the tape.

They are shared with lazy clones, so a write moves the written tensor to a new address. That shows each write without a
wait for the GPU. But CUDA graphs need their weights to stay, so `LiveOperands` moves the clones first. Where torch
makes an ordinary copy instead, as for an allocator that does not name its stream, the values are compared.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from weakref import WeakSet

import torch
from torch import Tensor

from wavelet._utils._torch.copy_on_write import address_of, lazy_clones_on_gpu, storage_id_of
from wavelet._utils._torch.tensors import version_of
from wavelet.tape.recording.held import have_same_bits, repeat_write


class HeldOperands:
    """Some tensors, and their lazy clones.

    Attributes:
        addresses: Those of the tensors when they were held.
        awaits_backward: Whether a backward has yet to find out if they have changed.
    """

    def __init__(self, tensors: Sequence[Tensor], copies: list[Tensor]) -> None:
        self.tensors, self.copies = tensors, copies
        self.addresses = tuple(map(address_of, tensors))
        self._versions = list(map(version_of, tensors))
        self._storage_ids = list(map(storage_id_of, tensors))
        self.awaits_backward = False
        self._is_shared = True

    @classmethod
    def of(cls, tensors: Sequence[Tensor]) -> HeldOperands | None:
        """Return None if a tensor's memory is not torch's own."""
        copies = lazy_clones_on_gpu(tensors)
        return None if copies is None else cls(tensors, copies)

    def are_untouched(self) -> bool:
        """Whether all tensors are known to have their values and their addresses still."""
        return self.addresses == tuple(map(address_of, self.tensors)) == tuple(map(address_of, self.copies))

    @contextmanager
    def as_in_forward(self) -> Iterator[list[Tensor]]:
        """Yield the tensors as they were, and afterwards repeat on those what has been written to them since.

        So a graph that is built meanwhile is in the state of the plain loop's: its backward reads the new values of
        what it has saved, or raises torch's error. The gradient of a tensor that has changed still reaches it.
        """
        has_changed = [
            version_of(tensor) != version or not _has_same_values(tensor, copy)
            for tensor, copy, version in zip(self.tensors, self.copies, self._versions, strict=True)
        ]
        pairs = zip(self.tensors, self.copies, has_changed, strict=True)
        operands = [_as_it_was(tensor, copy) if changed else tensor for tensor, copy, changed in pairs]
        yield operands
        for place, (tensor, operand) in enumerate(zip(self.tensors, operands, strict=True)):
            if not has_changed[place] or operand.is_inference() or not _has_same_form(tensor, operand):
                continue
            repeat_write(tensor, self._storage_ids[place], operand)
            if version_of(tensor) != self._versions[place]:
                torch.autograd.graph.increment_version(operand)

    def copy_trained(self) -> None:
        """Give the clones of the trained tensors memory of their own."""
        if self._is_shared:
            self._is_shared = False
            for tensor, copy in zip(self.tensors, self.copies, strict=True):
                if tensor.requires_grad and tensor.is_leaf:
                    with torch.inference_mode(copy.is_inference()):
                        copy.data = copy.clone()


def _has_same_form(first: Tensor, second: Tensor) -> bool:
    return (first.shape, first.dtype, first.device) == (second.shape, second.dtype, second.device)


def _has_same_values(tensor: Tensor, copy: Tensor) -> bool:
    return _has_same_form(tensor, copy) and (address_of(tensor) == address_of(copy) or have_same_bits(tensor, copy))


def _as_it_was(tensor: Tensor, copy: Tensor) -> Tensor:
    """Return the old values in new memory, with a graph that leads to the tensor."""
    if not tensor.requires_grad or not _has_same_form(tensor, copy):
        return copy.clone()
    operand = tensor.clone()
    operand.data.copy_(copy)
    return operand


class LiveOperands:
    """The operands that a stack's calls still hold, since the program has kept a lazy output."""

    def __init__(self) -> None:
        self._held: WeakSet[HeldOperands] = WeakSet()

    def add(self, operands: HeldOperands) -> None:
        """Watch some operands for as long as they live."""
        self._held.add(operands)

    def prepare_for_update(self) -> None:
        """Copy the trained weights that are still held after a backward, so that an update leaves them in place."""
        for operands in list(self._held):
            if not operands.awaits_backward:
                operands.copy_trained()
