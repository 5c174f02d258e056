"""The function mode of an optimized forward, which gives operators on ordinary tensors to the kernels."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from wavelet._utils._torch.ambient import dynamo_callback, never_compiled, without_function_mode
from wavelet._utils._torch.dropped_arguments import with_dropped_arguments
from wavelet._utils._torch.lookups import AwaitsUpdate, finish_updates
from wavelet.tape import arithmetic
from wavelet.tape.forward import ForwardPass, here
from wavelet.tape.images import dispatch as image_dispatch  # noqa: F401  (it does so for image tensors)
from wavelet.tape.kernels import attention, dropout, packed_attention  # noqa: F401  (they register their handlers)
from wavelet.tape.lazy.substitute import Substitute
from wavelet.tape.operators import dispatch  # noqa: F401  (it gives lazy tensors their operators)
from wavelet.tape.operators.rulebook import COMPOSITES


class ForwardMode(TorchFunctionMode):
    """Passes each operator to its substitutes if it has any, and otherwise to the forward's handlers."""

    def __init__(self, forward: ForwardPass) -> None:
        self._forward = forward

    @never_compiled(callees_too=False)
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        is_left_to_torch = self._forward.is_passive and func is not F.scaled_dot_product_attention
        if is_left_to_torch or torch.compiler.is_compiling() or dynamo_callback():
            return func(*args, **(kwargs or {}))
        kwargs = with_dropped_arguments(func, kwargs)
        if func in COMPOSITES:
            with self:
                return COMPOSITES[func](*args, **(kwargs or {}))
        for kind in types:
            if kind is not Tensor and issubclass(kind, Substitute):
                if len(types) > 1:
                    finish_updates(args)
                    types = [other for other in types if not issubclass(other, AwaitsUpdate)]
                result = kind.__torch_function__(func, types, args, kwargs)
                break
        else:
            result = self._forward.run(func, args, kwargs or {})
        if func in arithmetic.PRODUCTS:
            arithmetic.count(self._forward.savings, func, args, kwargs or {}, result)
        return result


def without_mode() -> AbstractContextManager[None]:
    """Surround Wavelet's own operators within a forward, outside of the mode's handler."""
    return without_function_mode(ForwardMode)


@contextmanager
def inside(forward: ForwardPass | None, **state: Any) -> Iterator[None]:
    """Run code as part of a forward, or of none. The ``state`` replaces further attributes of `here`."""
    state["forward"] = forward
    has_mode = forward is not None and (forward.watches_attention or not forward.is_passive)
    before = {name: getattr(here, name) for name in state}
    try:
        vars(here).update(state)
        with without_mode(), ForwardMode(forward) if forward and has_mode else nullcontext():
            yield
    finally:
        vars(here).update(before)
