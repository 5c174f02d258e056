"""Sparing the plain loop of an audit the masks of a dropout that is off anyway.

The sandbox turns dropout off below autograd, where torch has already decided to keep a mask, and to compute attention
without its fused kernel. On long texts those masks and scores are most of what would go to the temporary file.
"""

from __future__ import annotations

from typing import Any

from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from wavelet._utils._torch.interception import saved_tensor_hooks
from wavelet._utils.blame import delegate


class WithoutMasks(TorchFunctionMode):
    """Surrounds a forward. It must be made under the saved-tensor hooks with which that starts."""

    def __init__(self) -> None:
        super().__init__()
        self._hooks = saved_tensor_hooks()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is F.dropout and kwargs["training"] and self._may_leave_out(kwargs["p"]):
            return args[0] if kwargs["inplace"] else args[0].clone()  # the caller may write to the result
        if func is F.scaled_dot_product_attention and self._may_leave_out(kwargs.get("dropout_p", 0)):
            kwargs = {**kwargs, "dropout_p": 0.0}
        return delegate(func, *args, **kwargs)

    def _may_leave_out(self, rate: float) -> bool:
        """A checkpointed block is recomputed without this mode, and must then save the same tensors."""
        return 0 < rate < 1 and saved_tensor_hooks() == self._hooks
