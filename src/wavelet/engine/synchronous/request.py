"""What the caller wants of a batch's gradient."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from torch import Tensor


class GradientRequest(NamedTuple):
    """The factor of a batch's gradient.

    Args:
        factor: returns what the gradient is multiplied by, given the ``"weight"`` that the loss function returned for
            the batch and the number of its cross-entropy's targets. Either may be None. It is called after the last
            forward.
        estimate: of that factor. If it is right, no further pass over the gradient is needed.
        multiplier: a further factor, which stays on the GPU.
        scales_own: whether the factor also applies to what the loss function leaves in ``.grad`` by itself.
        counts_targets: whether ``factor`` needs the targets of a whole batch too.
        on_spoiled: called with an error after which ``.grad`` holds a part of this batch's gradient for good.
    """

    factor: Callable[[float | None, float | None], float]
    estimate: float
    multiplier: Tensor | None = None
    scales_own: bool = False
    counts_targets: bool = False
    on_spoiled: Callable[[BaseException], None] | None = None

    @classmethod
    def constant(cls, factor: float, multiplier: Tensor | None = None) -> GradientRequest:
        """Ask for a factor that is known beforehand."""
        return cls(lambda *_: factor, factor, multiplier)
