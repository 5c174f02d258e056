"""The list of fast kernels. The engine needs only an entry here to choose a kernel, report it and do without it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from wavelet._utils._torch.interception import is_in_transform
from wavelet.decisions.refusal import Code, Feature
from wavelet.model.graph import Graph
from wavelet.optimizations.kernels.activations import FusedGelu
from wavelet.optimizations.kernels.attention import FastAttention
from wavelet.optimizations.kernels.channels_last import ChannelsLast
from wavelet.optimizations.kernels.convolutional.kernel import FastConvolutions
from wavelet.optimizations.kernels.interface import Kernel
from wavelet.optimizations.kernels.products import FastProducts, WidenedProducts
from wavelet.optimizations.ledger import Ledger

KERNELS: list[type[Kernel]] = [FastConvolutions, ChannelsLast, FastAttention, FastProducts, WidenedProducts, FusedGelu]
"""If two kernels handle the same operator, the earlier one is asked first. It also lets go of its tensors first."""


def parts_without_skipping() -> list[Feature]:
    """Return the parts of the fast path that also run in a batch that skips nothing."""
    return [Feature.DROPOUT, *(kernel.feature for kernel in KERNELS)]


def multiply(ledger: Ledger, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Return the result of a linear layer that skips tokens, by the first kernel that takes it, or else by torch.

    Only the kernels in ``ledger.parts``, which the current attempt may use, are asked.
    """
    if is_in_transform():  # a deferred layer runs where it is first read, and no kernel has rules for ``torch.func``
        return func(*args, **kwargs)
    for kernel in KERNELS:
        if kernel.feature in ledger.parts and (result := kernel.multiply(ledger, func, args, kwargs)) is not None:
            return result
    return func(*args, **kwargs)


def prepare_backward(kernels: Sequence[Kernel], ledger: Ledger, graph: Callable[[], Graph]) -> None:
    """Let the kernels of a forward see its graph. Raises `Refused` if a kernel's backward would be wrong."""
    if spoiled := ledger.uncounted_writes.spoiled_kernel():
        text = "the forward writes through .data or NumPy to an activation that the backward reads"
        ledger.stop(Code.WRITES_IN_PLACE, text, spoiled)
    for kernel in kernels:
        if kernel.feature in ledger.used:
            kernel.before_backward(graph)
