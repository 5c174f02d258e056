"""Keeps what ``.grad`` held before a batch apart from that batch's gradient, whose final scale is known only later."""

import math
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from wavelet.devices.gradients import add_, multiply_


class EarlierGradients:
    """The values of ``.grad`` from before a batch, set aside so that ``.grad`` holds only the batch's gradient."""

    def __init__(self) -> None:
        self._aside: dict[int, tuple[Tensor, Tensor | None]] = {}  # by the id of the tensor

    def set_aside(self, tensors: Iterable[Tensor]) -> None:
        """Take each tensor's ``.grad`` and leave None, unless that tensor's gradient is already set aside."""
        for tensor in tensors:
            if id(tensor) not in self._aside:
                self._aside[id(tensor)] = tensor, tensor.grad
                tensor.grad = None

    def add(self, tensor: Tensor, gradient: Tensor) -> None:
        """Add to a tensor's earlier gradient, wherever that is."""
        is_aside = id(tensor) in self._aside
        total = [self._aside[id(tensor)][1] if is_aside else tensor.grad]
        add_(total, [gradient])
        if is_aside:
            self._aside[id(tensor)] = tensor, total[0]
        else:
            tensor.grad = total[0]

    def merge(self, factor: float, tensors: Iterable[Tensor] | None = None) -> None:
        """Multiply the batch's gradients by ``factor`` and add the earlier ones to them; by default for all."""
        keys = list(self._aside) if tensors is None else [key for key in map(id, tensors) if key in self._aside]
        if keys:
            _merge([self._aside.pop(key) for key in keys], factor)

    def put_back(self) -> None:
        """Drop the batch's gradients, and restore the earlier ones."""
        for tensor, earlier in self._aside.values():
            tensor.grad = earlier
        self._aside.clear()

    def take_partial(self) -> dict[int, Tensor | None]:
        """Take what the batch has accumulated so far, so that a backward inside the next forward stands alone."""
        partial = {}
        for key, (tensor, _) in self._aside.items():
            partial[key] = tensor.grad
            tensor.grad = None
        return partial

    def scale_own(self, factor: float, multiplier: Tensor | None, partial: dict[int, Tensor | None]) -> None:
        """Weigh what the loss function has left in ``.grad`` by a backward of its own, and add ``partial`` again.

        That gradient is multiplied by ``factor`` and, unless it is None, by the tensor ``multiplier``. ``partial``
        holds the gradients that `take_partial` removed before the forward, and may be empty.
        """
        if not self._aside:
            return
        if multiplier is not None:
            for tensor, _ in self._aside.values():
                if tensor.grad is not None:
                    tensor.grad.mul_(multiplier.to(tensor.grad.device))
        _merge([(tensor, partial.get(key)) for key, (tensor, _) in self._aside.items()], factor)


@torch.no_grad()
def _merge(pairs: Sequence[tuple[Tensor, Tensor | None]], factor: float) -> None:
    """For each pair ``(tensor, other)``, set ``tensor.grad`` to ``other + factor * tensor.grad``."""
    new = [tensor.grad for tensor, _ in pairs]
    totals = [other for _, other in pairs]
    if not math.isclose(factor, 1.0, rel_tol=1e-9):  # a quotient of equal counts may be off in its last bits
        multiply_(new, factor)
    add_(totals, new)
    for (tensor, _), total in zip(pairs, totals, strict=True):
        tensor.grad = total
