"""Stops a temporary parametrization from looking like a write to its weight.

Registering a parametrization calls ``weight.set_(weight)``, which changes nothing but the weight's version. PEFT does
so in each forward, for LoRA on a parameter such as the weight of fused experts.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack

from torch import Tensor
from torch.nn.utils import parametrize

from wavelet._utils._torch.patches import NoticingPatch, wrap_attribute
from wavelet._utils.blame import delegate

_SETTER = "_maybe_set"


def without_setting_to_itself() -> AbstractContextManager[None]:
    """Return a context in which this thread's parametrizations omit the call ``weight.set_(weight)``."""
    return _PATCH.reporting_to(lambda: None)  # the listener is never called, and only marks this thread as patched


def _install(stack: ExitStack) -> None:
    def unless_itself(set_to: Callable[[Tensor, Tensor], None]) -> Callable[[Tensor, Tensor], None]:
        def maybe_set(target: Tensor, source: Tensor) -> None:
            if target is not source or not _PATCH.listeners:
                delegate(set_to, target, source)

        return maybe_set

    # If this torch lacks the function, ``set_`` looks like a write, and the batch falls back to the plain loop.
    if hasattr(parametrize, _SETTER):
        wrap_attribute(stack, parametrize, _SETTER, unless_itself)


_PATCH = NoticingPatch("parametrizations", _install)
