"""Keeps the operands of a block's call as they are, for its backward and for a replay of the tape.

They are shared with lazy clones, so a write moves the tensor that is written to a new address. That shows each write
without a wait for the GPU. But CUDA graphs need their weights to stay, so `LiveOperands` moves the clones first.
"""

from collections.abc import Sequence
from weakref import WeakSet

from torch import Tensor

from wavelet._utils._torch.copy_on_write import address_of, end_sharing, lazy_clones_on_gpu
from wavelet.tape.recording.held import have_same_bits


class HeldOperands:
    """Some tensors, and their lazy clones.

    Attributes:
        addresses: Those of the tensors when they were held.
        awaits_backward: Whether a backward has yet to find out if they have changed.
    """

    def __init__(self, tensors: Sequence[Tensor], copies: list[Tensor]) -> None:
        self.tensors, self.copies = tensors, copies
        self.addresses = tuple(map(address_of, tensors))
        self.awaits_backward = False
        self._is_shared = True

    @classmethod
    def of(cls, tensors: Sequence[Tensor]) -> HeldOperands | None:
        """Return None if a tensor's memory is not torch's own."""
        copies = lazy_clones_on_gpu(tensors)
        return None if copies is None else cls(tensors, copies)

    def are_untouched(self) -> bool:
        """Whether all tensors are known to have their values and their addresses still."""
        return self._is_shared and tuple(map(address_of, self.tensors)) == self.addresses

    def get(self) -> list[Tensor]:
        """Return the tensors as they were. The gradient of one that has changed still reaches it."""
        if self.are_untouched():
            return list(self.tensors)
        return [_as_it_was(tensor, copy) for tensor, copy in zip(self.tensors, self.copies, strict=True)]

    def copy_trained(self) -> None:
        """Give the clones of the trained tensors memory of their own."""
        if self._is_shared:
            self._is_shared = False
            for tensor, copy in zip(self.tensors, self.copies, strict=True):
                if tensor.requires_grad and tensor.is_leaf:
                    end_sharing(copy)


def _as_it_was(tensor: Tensor, copy: Tensor) -> Tensor:
    if (tensor.shape, tensor.dtype, tensor.device) != (copy.shape, copy.dtype, copy.device):
        return copy
    if address_of(tensor) == address_of(copy) or have_same_bits(tensor, copy):
        return tensor
    return copy + (tensor - tensor.detach()) if tensor.requires_grad else copy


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
