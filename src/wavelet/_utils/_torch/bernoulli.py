"""The draw behind torch's dropout on a CPU, also behind that of its attention, whoever calls them."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.ambient import never_compiled

_KEY = torch._C.DispatchKey.BackendSelect
"""It has no kernel to override, and lies beneath autograd, transforms and modes, so only real tensors arrive."""
_LATER_KEYS = torch._C._dispatch_keyset_full_after(_KEY)


def intercept_bernoulli(stack: ExitStack, known_draw: Callable[[torch.Size, float], Tensor | None]) -> None:
    """Fill a CPU tensor with ``known_draw(shape, probability)`` in place of a new draw, unless that is None."""
    operator = torch.ops.aten.bernoulli_.float

    @never_compiled(callees_too=True)
    def bernoulli_(keys: Any, tensor: Tensor, p: float = 0.5, *, generator: torch.Generator | None = None) -> Any:
        with torch._C.DisableTorchFunction():
            if generator is None and tensor.is_cpu and (known := known_draw(tensor.shape, p)) is not None:
                return tensor.copy_(known)
            return operator.redispatch(keys & _LATER_KEYS, tensor, p, generator=generator)

    library = torch.library.Library("aten", "IMPL")
    library.impl("bernoulli_.float", bernoulli_, _KEY.name, with_keyset=True)
    stack.callback(library._destroy)
