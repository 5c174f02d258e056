"""Decides, before a kernel runs, whether it may take some images, and in which layout the plain loop has them.

In a checkpointed block, each kernel converts ordinary images of any size. A tensor may be hidden in the block's
forward and exposed in its recomputation, or the reverse, and both must save the same tensors.
"""

from collections.abc import Callable
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
from torch import Tensor

from wavelet._utils._torch.ambient import is_in_function
from wavelet._utils._torch.interception import has_users_saved_tensor_hooks, is_in_checkpoint
from wavelet.batch import cost
from wavelet.devices.convolutional import calls
from wavelet.devices.convolutional.native import ImageKernels, image_kernels
from wavelet.devices.convolutional.strides import has_usual_order, is_channels_last
from wavelet.tape.forward import ForwardPass, handles
from wavelet.tape.images.hidden import HiddenImages
from wavelet.tape.images.tensor import ImageTensor, has_two_layouts, hidden_state

HANDLERS: dict[Any, list[Callable[..., Any]]] = {}
"""The handlers that may get image tensors, by their operator. They are called as those of `handles` are."""
_CONVERTING: WeakSet[ForwardPass] = WeakSet()
"""The forwards in which a convolution has converted its input."""


def handles_images[Handler: Callable[..., Any]](
    *operators: Any, ordinary_too: bool = False
) -> Callable[[Handler], Handler]:
    """Register a handler for calls with image tensors, and with ``ordinary_too`` also for those without any."""

    def register(handler: Handler) -> Handler:
        for operator in operators:
            HANDLERS.setdefault(operator, []).append(handler)
        return handles(*operators)(handler) if ordinary_too else handler

    return register


def may_hide() -> bool:
    """Whether an operator may now take and return hidden tensors.

    A custom function must return ordinary tensors, and a saved-tensor hook of the user's would see the layout.
    """
    return not (is_in_function() or has_users_saved_tensor_hooks()) and calls.suits_precision()


class ImageOperand(NamedTuple):
    """The images that a kernel gets.

    Args:
        values: An ordinary tensor.
        state: Their state if they are hidden.
        is_converted: Whether the plain loop has them, and the result, with the usual strides.
    """

    values: Tensor
    state: HiddenImages | None
    is_converted: bool

    @classmethod
    def of(cls, forward: ForwardPass, images: Any) -> ImageOperand | None:
        """Return None unless these are hidden images, or ordinary ones in a layout that a switch allows."""
        if type(images) is ImageTensor:
            state = hidden_state(images)
            return None if state is None else cls(state.values, state, state.is_converted)
        if not may_hide() or not calls.has_image_dtype(images) or images.dim() != 4:
            return None
        if has_two_layouts(images.shape) and is_channels_last(images):
            return cls(images, None, is_converted=False) if forward.switches.fast_convolutions else None
        has_pixels = images.numel() > images.shape[:2].numel()
        may_convert = forward.switches.channels_last and has_pixels and has_usual_order(images)
        return cls(images, None, is_converted=True) if may_convert else None

    @property
    def needs_copy(self) -> bool:
        """Whether the kernel must convert the images, and convert their gradient back."""
        return self.is_converted and self.state is None

    def read(self, *, is_saved: bool) -> Tensor:
        """Return the values for a node, which may need their memory."""
        return self.values if self.state is None else self.state.read(is_saved=is_saved)

    def kernels(self, forward: ForwardPass, work_per_element: float, *, widens: bool = False) -> ImageKernels | None:
        """Return the kernels if they are on and available, and the images are large enough to pay for them.

        They take only float32, so other images get them only from a caller that ``widens`` those.
        """
        if self.values.dtype != torch.float32 and not widens:
            return None
        is_large = work_per_element * self.values.numel() > cost.MIN_WORK
        return image_kernels() if is_large and forward.switches.fast_convolutions else None


def converts_for_convolution(images: Tensor, weight: Tensor, *, is_transposed: bool) -> bool:
    """Whether a convolution gains from converting ordinary images."""
    # A stem's few channels count as a whole vector, since the next layer would have a much larger input to convert.
    num_weights = weight.numel() * max(1, calls.MIN_CONVERTED_CHANNELS // images.size(1))
    return is_in_checkpoint() or _pays_for_conversion(images, num_weights, weight.size(1 if is_transposed else 0))


def note_conversion(forward: ForwardPass) -> None:
    """Note that a convolution has converted its input."""
    _CONVERTING.add(forward)


def converts_for_normalization(forward: ForwardPass, images: Tensor) -> bool:
    """Whether a normalization makes the conversion that a convolution with 3 × 3 filters would make next anyway.

    It never makes the first one, since the network may have only depthwise and pointwise convolutions.
    """
    channels = images.size(1)
    return is_in_checkpoint() or (forward in _CONVERTING and _pays_for_conversion(images, 9 * channels**2, channels))


def _pays_for_conversion(images: Tensor, num_weights: int, num_filters: int) -> bool:
    num_pixels = images.numel() // images.size(1)
    work = 2 * num_pixels * num_weights  # a multiplication and an addition for each pixel and weight
    return num_filters >= calls.MIN_CONVERTED_CHANNELS and work >= calls.least_converted_work() * cost.MIN_WORK
