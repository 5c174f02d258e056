"""The fast dropout. Its mask follows from the random state, the shape and the position, and from nothing else."""

from typing import Any

from torch import Tensor
from torch.nn import functional as F

from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.tape.forward import ForwardPass, handles, here
from wavelet.tape.kernels.repeated_masks import draw_mask, has_fast_masks


def takes_dropout(values: Tensor) -> bool:
    """Whether values like these get the fast dropout here. Outside a forward, torch's dropout runs."""
    forward = here.forward
    return forward is not None and is_plain_memory(values) and values.is_floating_point() and has_fast_masks(forward)


@handles(F.dropout)
def _dropout(forward: ForwardPass, _: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Tensor | None:
    (values,), rate = args, kwargs["p"]
    if not kwargs["training"] or not isinstance(rate, (int, float)) or not 0 < rate < 1 or not takes_dropout(values):
        return None
    forward.savings.kernels["fast dropout"] += 1
    mask = draw_mask(forward, rate, values.shape)
    return values.mul_(mask.kept(values.shape)).mul_(mask.gain) if kwargs["inplace"] else mask.apply(values)
