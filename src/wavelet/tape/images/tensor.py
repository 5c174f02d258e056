"""The substitute for channels-last activations. `wavelet.tape.images.dispatch` gives it its operators."""

from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.tensors import wrapper_of
from wavelet.devices.convolutional.calls import has_image_dtype
from wavelet.devices.convolutional.strides import has_usual_strides
from wavelet.tape.images.hidden import HiddenImages
from wavelet.tape.lazy.substitute import Substitute


class ImageTensor(Substitute):
    """A batch of images whose memory layout no other code sees.

    Attributes:
        state: Its values, and what is known about them.
    """

    switch = "channels_last=False, fast_convolutions=False"
    state: HiddenImages

    @classmethod
    def of(cls, state: HiddenImages) -> ImageTensor:
        """Make a tensor that stands for these values."""
        values = state.values
        images: ImageTensor = wrapper_of(
            cls, values.shape, values.dtype, values.device, requires_grad=values.requires_grad
        )
        images.state = state
        return images

    def plain(self, cause: Any) -> Tensor:
        self._refuse_unseen_use()
        return self.state.expose()

    # Models ask for these about as often as they compute, so they do not go through ``__torch_function__``.

    @property
    def shape(self) -> torch.Size:  # type: ignore[override]
        with without_modes():
            return self.state.values.shape

    def dim(self) -> int:
        return len(self.shape)

    def __hash__(self) -> int:
        return id(self)


def hidden_state(value: Any) -> HiddenImages | None:
    """Return the state of an image tensor that is still hidden, and None for any other value."""
    return value.state if type(value) is ImageTensor and not value.state.exposure.has_happened else None


def hide(values: Tensor, *, is_converted: bool, is_saved: bool = False) -> Tensor:
    """Return what the user's code gets for the result of a kernel or a safe operator, whose node may have saved it."""
    if is_converted and has_usual_strides(values):
        return values
    state = HiddenImages(values, is_converted=is_converted)
    state.is_saved = is_saved
    is_worth_hiding = has_image_dtype(values) and has_two_layouts(values.shape)
    return ImageTensor.of(state) if is_worth_hiding else state.expose()


def has_two_layouts(shape: torch.Size) -> bool:
    """Whether this is the shape of images whose elements have another order in channels-last."""
    return len(shape) == 4 and shape[0] > 0 and shape[1] > 1 and shape[2] * shape[3] > 1
