"""Fast convolutions for tensor subclasses with ``__torch_function__``, such as images that carry metadata.

The subclass gets the call as in the plain loop. Only where it passes the call on to torch does a kernel take over, and
the result has the usual layout again before the class sees it. So each such convolution pays for two copies.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

_MIN_FILTERS = 32 * 32
"""The fewest 3 × 3 filters for which Winograd's algorithm saves more time than the two copies take."""


def may_gain_inside_subclass(args: Sequence[Any]) -> bool:
    """Whether ``torch.conv2d`` gets a tensor subclass with ordinary memory, and many 3 × 3 filters."""
    if len(args) < 2 or type(args[0]) in (Tensor, nn.Parameter) or type(args[1]) is not nn.Parameter:
        return False
    images, weight = args[:2]
    if not isinstance(images, Tensor) or type(images).__torch_dispatch__ is not Tensor.__torch_dispatch__:
        return False
    return bool(weight.shape[2:] == (3, 3) and weight.shape[:2].numel() >= _MIN_FILTERS)


class InsideSubclass(TorchFunctionMode):
    """Lets a subclass handle a call first, and gives ``convolve`` the convolution that it passes on."""

    def __init__(self, convolve: Callable[[Any, Any, Any], Any]) -> None:
        super().__init__()
        self._convolve = convolve

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is not torch.conv2d:
            return func(*args, **kwargs)
        if types:
            return NotImplemented  # torch then asks the subclass, and this mode stays on
        if may_gain_inside_subclass(args):
            return self._convolve(func, (args[0].as_subclass(Tensor), *args[1:]), kwargs)
        return func(*args, **kwargs)
