"""Images of a tensor subclass get Winograd's algorithm, and the class sees what it sees in the plain loop."""

import pytest
import torch

from tests.optimizations.kernels.convolutional.networks import (
    WITH_KERNELS,
    Network,
    assert_trains_plainly,
    classify,
    images,
)
from tests.support.logs import Log

SEEN = Log()


class Marked(torch.Tensor):
    """It has torch's own handler, which gives each result the class."""


class Annotated(torch.Tensor):
    """It doubles each convolution, and notes the strides."""

    @classmethod
    def __torch_function__(cls, func, types, args=(), kwargs=None):
        result = super().__torch_function__(func, types, args, kwargs)
        if func is not torch.conv2d:
            return result
        with torch._C.DisableTorchFunctionSubclass():
            SEEN.append(result.is_contiguous())
            return (2 * result).as_subclass(cls)


class Unwrapped(torch.Tensor):
    """Its results are ordinary tensors, as those of torchvision's images are."""

    __torch_function__ = torch._C._disabled_torch_function_impl


@pytest.mark.parametrize("kind", [Marked, Annotated, Unwrapped])
@pytest.mark.parametrize("audit", ["auto", None])
def test_the_kernels_run(kind, audit):
    def typed(model, batch):
        loss = classify(model, batch)
        assert isinstance(loss, kind) or kind is Unwrapped
        return loss

    batch = images()
    batch["pixel_values"] = batch["pixel_values"].as_subclass(kind)
    assert assert_trains_plainly(Network(), batch, typed, audit=audit).rewritten == WITH_KERNELS
    assert all(SEEN)
