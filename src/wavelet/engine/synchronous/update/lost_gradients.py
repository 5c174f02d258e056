"""Noticing a loop that clears the gradient of ``engine.backward`` before its optimizer steps, and so trains nothing.

A gradient is lost if an optimizer of its parameters steps after it was cleared, and no optimizer has stepped with it.
So a GAN's loop loses none, and neither does a loop that skips the step, updates by hand or only inspects gradients.

A gradient that was zeroed in place shows only in its values. Reading those is slow and waits for a GPU. So they are
read after a gradient was lost, and at growing intervals: on a GPU only in loops that keep their ``.grad`` tensors.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from wavelet._utils.text.warnings import TrainingWarning, warn
from wavelet.devices import local
from wavelet.devices.gradients import all_finite, has_nonzero

MAX_LOST = 5
"""The number of lost gradients in a row that causes the warning. A loop may drop a few bad batches on purpose."""
_MAX_BATCHES_PER_STEP = 1024
"""The most batches for which values are read after a lost gradient. An optimizer that is idle for longer is unused."""


@dataclass
class _History:
    """How often one optimizer has stepped, and how many gradients it has lost in a row."""

    num_steps: int = 0
    num_lost: int = 0

    def count_step(self) -> None:
        self.num_steps += 1

    def count_loss(self) -> None:
        self.num_lost += 1

    def forget_losses(self) -> None:
        self.num_lost = 0


class LostGradients:
    """Warns of lost gradients. It follows one engine's backwards and all optimizers, since the engine may know none."""

    def __init__(self) -> None:
        self._histories = WeakIdKeyDictionary()  # by the optimizer
        self._batches_to_read = 0  # batches left for which to read the values, after a gradient was lost
        self._updates_to_read = 0  # updates left for which to read the values, at the growing intervals
        self._keeps_tensors = False
        self._has_warned = False
        # These describe the latest gradient.
        self._parameter_ids: set[int] = set()
        self._is_used = False
        self._missed_by: dict[int, _History] = {}  # the optimizers that found the gradient cleared, by their ids

    def note_backward(self, parameters: Sequence[nn.Parameter], *, had_gradients: bool) -> None:
        """Decide whether the previous gradient was lost, and start following the one that ``.grad`` holds now."""
        if self._has_warned:
            return
        if self._is_used or self._missed_by:  # or else the earlier gradients are being accumulated
            self._keeps_tensors = had_gradients
            self._updates_to_read = max(0, self._updates_to_read - 1)
        losers = [] if self._is_used else list(self._missed_by.values())
        self._is_used = False
        self._missed_by = {}
        self._parameter_ids = {id(parameter) for parameter in parameters if parameter.grad is not None}
        for history in losers:
            self._count_loss(history)
        if self._batches_to_read:
            self._excuse_useless_gradient(parameters)

    def note_step(self, optimizer: Optimizer, has_closure: bool) -> None:
        """Note whether an optimizer that is about to step finds the gradient. A closure will compute it anew."""
        if self._has_warned:
            return
        gradients = [
            parameter.grad
            for group in optimizer.param_groups
            for parameter in group["params"]
            if id(parameter) in self._parameter_ids
        ]
        if not gradients:
            return
        history = self._histories.setdefault(optimizer, _History())
        history.count_step()
        is_due = history.num_steps.bit_count() == 1  # at each power of two
        if is_due and (self._keeps_tensors or all(gradient is None or gradient.is_cpu for gradient in gradients)):
            self._updates_to_read = 2  # the next too, since another optimizer may already have stepped in this one
        if has_closure or not self._are_cleared(gradients):
            self._is_used = True
            history.forget_losses()
        else:
            self._missed_by[id(optimizer)] = history

    def _are_cleared(self, gradients: list[Tensor | None]) -> bool:
        present = [gradient for gradient in gradients if gradient is not None]
        if self._batches_to_read or self._updates_to_read:
            return not any(has_nonzero(_values_of(gradient)) for gradient in present)
        return not present

    def _count_loss(self, history: _History) -> None:
        history.count_loss()
        self._batches_to_read = _MAX_BATCHES_PER_STEP
        if history.num_lost >= MAX_LOST and not self._has_warned:
            self._has_warned = True
            warn(
                f"the gradient was cleared between Wavelet's backward and optimizer.step() {MAX_LOST} times in a row, "
                "so those batches have trained nothing. Wavelet runs the forward and the backward in one call: move "
                "zero_grad() before that call, or after optimizer.step().",
                TrainingWarning,
            )

    def _excuse_useless_gradient(self, parameters: Sequence[nn.Parameter]) -> None:
        """Do not count a gradient as lost if it is all zeros anyway, or has overflowed and is rightly cleared."""
        suspects = [history for history in self._histories.values() if history.num_lost]
        if not suspects:
            self._batches_to_read = 0
            return
        self._batches_to_read -= 1
        values = {id(parameter): _values_of(parameter.grad) for parameter in parameters if parameter.grad is not None}
        self._parameter_ids = {key for key, value in values.items() if has_nonzero(value)}
        if not self._parameter_ids or not all(all_finite([value]) for value in values.values()):
            self._is_used = True
            for history in suspects:
                history.forget_losses()


def _values_of(gradient: Tensor) -> Tensor:
    """Return the values that this rank stores, as a dense tensor."""
    gradient = local(gradient).detach()
    if gradient.is_sparse:
        gradient = gradient.coalesce()
    return gradient if gradient.layout == torch.strided else gradient.values()
