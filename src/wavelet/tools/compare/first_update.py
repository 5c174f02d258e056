"""Records what a script's first update begins from, how it rounds, and its gradient."""

import math
import zlib
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch.patches import Patch, lend_attribute
from wavelet._utils._torch.tensors import tree_leaves
from wavelet.devices import local
from wavelet.tape.forward import drawing_torchs_masks
from wavelet.tools.compare.record import Record

_MAX_SAMPLE = 2**22
"""Of a larger gradient, evenly spaced elements are compared, so that the probe adds little to the peak memory."""
_MAX_CHECKED = 2**12
"""The elements of each tensor that go into a checksum."""
_CONVOLUTIONS = nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d
_MIN_FILTER_DIMS = 4
"""Such a weight shows a convolution that is called as a function. One with three dimensions may be stacked experts."""

_watching: list[FirstUpdate] = []


class FirstUpdate:
    """Watches the calls of modules, and keeps torch's dropout masks, until the gradient is known."""

    def __init__(self, record: Record, path: Path) -> None:
        self._record, self._path = record, path
        self._has_inputs = False
        self._until_gradient, self._until_next_step = ExitStack(), ExitStack()
        _watching.append(self)
        self._until_gradient.callback(_watching.remove, self)
        self._until_gradient.enter_context(_PATCH.applied())
        self._until_gradient.enter_context(drawing_torchs_masks())

    def note_call(self, module: nn.Module, arguments: Any) -> None:
        """Look at a module's call."""
        if not torch.is_grad_enabled():
            return
        if torch.is_autocast_enabled("cpu") or torch.is_autocast_enabled("cuda"):
            self._record.rounding = "16 bits"
        elif self._record.rounding == "float32" and isinstance(module, _CONVOLUTIONS):
            self._record.rounding = "convolutions"
        if not self._has_inputs and (tensors := [leaf for leaf in tree_leaves(arguments) if type(leaf) is Tensor]):
            self._has_inputs = True
            self._record.inputs = _checksum(tensors)

    def before_step(self, optimizer: Optimizer, *, has_closure: bool, saves: bool) -> None:
        """Record the weights, and their gradient now or, if a closure is yet to compute it, after the step."""
        weights = [weight for group in optimizer.param_groups for weight in group["params"]]
        record = self._record
        record.device, record.weights = weights[0].device.type, _checksum(weights)
        if any(weight.element_size() < torch.float32.itemsize for weight in weights) or _has_coarse_products(weights):
            record.rounding = "16 bits"
        elif record.rounding == "float32" and any(weight.dim() >= _MIN_FILTER_DIMS for weight in weights):
            record.rounding = "convolutions"

        def take_gradient(*_: Any) -> None:
            self._until_gradient.close()
            if saves:
                numpy.save(self._path, _sample_of_gradient(weights))

        if has_closure:
            self._until_next_step.enter_context(optimizer.register_step_post_hook(take_gradient))
        else:
            take_gradient()

    def end(self) -> None:
        """Remove what is left, before a later step."""
        self._until_next_step.close()


def _has_coarse_products(weights: list[Tensor]) -> bool:
    backend = torch.backends.cuda if weights[0].is_cuda else torch.backends.mkldnn
    return backend.matmul.fp32_precision in ("tf32", "bf16")


def _evenly_spaced(tensor: Tensor, step: int) -> Tensor:
    return local(tensor).detach().to_dense().reshape(-1)[::step].to("cpu", torch.float32)


def _checksum(tensors: Iterable[Tensor]) -> int:
    checksum = 0
    for tensor in tensors:
        if not tensor.is_nested and not tensor.is_complex():
            values = _evenly_spaced(tensor, 1 + tensor.numel() // _MAX_CHECKED)
            checksum = zlib.crc32(values.numpy().tobytes(), checksum)
    return checksum


def _sample_of_gradient(weights: list[Tensor]) -> Any:
    trained = [weight for weight in weights if weight.requires_grad]
    step = math.ceil(sum(map(Tensor.numel, trained)) / _MAX_SAMPLE) | 1  # an even step would keep to a few columns
    gradients = (torch.zeros_like(weight) if weight.grad is None else weight.grad for weight in trained)
    real = (torch.view_as_real(gradient) if gradient.is_complex() else gradient for gradient in gradients)
    return numpy.concatenate([numpy.zeros(0), *(_evenly_spaced(gradient, step).numpy().copy() for gradient in real)])


def _install(stack: ExitStack) -> None:
    original = nn.Module.__call__

    # Torch's profiler reads the variable named ``self`` in each frame of this method.
    def call_module(self: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            for update in _watching:
                update.note_call(self, (args, kwargs))
        return original(self, *args, **kwargs)

    lend_attribute(stack, nn.Module, "__call__", call_module)


_PATCH = Patch("first update", _install)
