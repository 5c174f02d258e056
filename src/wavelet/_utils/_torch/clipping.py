"""Private parts of gradient clipping and of the gradient scaler."""

from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import clip_grad

from wavelet._utils._torch.patches import lend_attribute

check_and_unscale_ = torch._amp_foreach_non_finite_check_and_unscale_
"""Takes gradients, a flag that it sets if any of them is not finite, and the factor by which it multiplies them."""


def replace_norms(stack: ExitStack, reduced: Callable[[Tensor], Tensor]) -> None:
    """Until ``stack`` closes, a total 2-norm is that of ``reduced(tensor)``, which may be the tensor's own norm."""
    original = clip_grad._get_total_norm

    def get_total_norm(tensors: Tensor | Iterable[Tensor], norm_type: float = 2.0, *args: Any, **kwargs: Any) -> Tensor:
        if float(norm_type) == 2 and not torch.compiler.is_compiling():
            tensors = list(map(reduced, [tensors] if isinstance(tensors, Tensor) else tensors))
        return original(tensors, norm_type, *args, **kwargs)

    lend_attribute(stack, clip_grad, "_get_total_norm", get_total_norm)
    lend_attribute(stack, nn.utils, "get_total_norm", get_total_norm)
