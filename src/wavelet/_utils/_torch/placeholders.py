"""Data without memory, whose use by any operator of the dispatcher first applies the tensor's update.

``torch.tensor``, ``torch.func``, TorchScript and the collectives never ask a tensor's ``__torch_function__``. But
assigning to ``.data`` copies dispatch keys, so a placeholder can lend an ordinary tensor a key whose fallback is ours.
The key is the one that torch reserves for deferred initialization. It lies above autograd and autocast, so an operator
that is called again with the true data runs as it would have.
"""

from functools import cache
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.lookups import finish_updates
from wavelet._utils._torch.tensors import tree_leaves

_KEY = "DeferredInit"


class _WithoutMemory(Tensor):
    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    @classmethod
    def __torch_dispatch__(cls, *_: Any, **__: Any) -> Any:
        raise AssertionError("a placeholder is only assigned to .data, which does not copy its class")


@cache
def placeholder(shape: tuple[int, ...], strides: tuple[int, ...], dtype: torch.dtype) -> Tensor:
    """Return what to assign to the ``.data`` of a CPU tensor that `AwaitsUpdate`. Asking for its address raises."""
    _register_fallback()
    keys = torch._C.DispatchKeySet(torch._C._dispatch_key_parse(_KEY))
    with torch.inference_mode(False):
        data: Tensor = Tensor._make_wrapper_subclass(
            _WithoutMemory, shape, strides, dtype=dtype, device=torch.device("cpu"), _extra_dispatch_keys=keys
        )
    torch._C._set_throw_on_mutable_data_ptr(data)
    return data


@cache
def _register_fallback() -> tuple[torch.library.Library, ...]:
    """Return the libraries, since their registrations end with them."""
    everything, aten = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")
    everything.fallback(_call_with_true_data, _KEY)
    # Each assignment to ``.data`` calls this operator, which reads no element.
    aten.impl("_has_compatible_shallow_copy_type", torch.library.fallthrough_kernel, _KEY)
    return everything, aten


def _call_with_true_data(operator: Any, *args: Any, **kwargs: Any) -> Any:
    if not finish_updates(tree_leaves((args, kwargs))):
        raise RuntimeError("native code has kept the data of a tensor that was waiting for the exact waves")
    return operator(*args, **kwargs)
