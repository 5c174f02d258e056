"""Chains whose memory follows from what each block allocates and frees."""

from collections.abc import Sequence
from itertools import accumulate

from wavelet.budget.interlock import Chain


def chain_of_parts(
    saved: Sequence[int],
    gradients: Sequence[int],
    *,
    forward_transient: Sequence[int] | None = None,
    backward_transient: Sequence[int] | None = None,
    update_transient: int = 0,
    forward_seconds: Sequence[float] | None = None,
    backward_seconds: Sequence[float] | None = None,
    update_seconds: float = 0.0,
) -> Chain:
    """Build a chain from the memory that each block allocates and frees. All sequences are in forward order.

    Args:
        saved: The bytes that each block's forward saves for its backward.
        gradients: The bytes of the parameter gradients that each block's backward leaves until the batch's turn.
        forward_transient: The temporary bytes of each block's forward.
        backward_transient: The bytes that each block's backward needs beyond those held when it starts.
        update_transient: The bytes that the turn needs beyond the gradients.
        forward_seconds: The duration of each block's forward; zeros by default.
        backward_seconds: The duration of each block's backward; zeros by default.
        update_seconds: The duration of the turn.
    """
    zeros = [0] * len(saved)
    rising = [held + extra for held, extra in zip(accumulate(saved), forward_transient or zeros, strict=True)]
    held, done = sum(saved), 0
    falling = []
    for bytes_, gradient, extra in reversed(list(zip(saved, gradients, backward_transient or zeros, strict=True))):
        falling.append(held + done + extra)
        held, done = held - bytes_, done + gradient
    return Chain(
        (0, *rising),
        (*falling, done + update_transient, 0),
        tuple(forward_seconds or zeros),
        tuple(backward_seconds or zeros),
        update_seconds,
    )
