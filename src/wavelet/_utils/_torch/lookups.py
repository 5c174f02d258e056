"""Applies a parameter's pending update when code fetches the parameter from its module.

Under exact waves, a step returns before all parameters are updated. Such a parameter temporarily has a tensor subclass
that applies the update at the first use. A C++ extension, TorchScript, ``torch.func`` and ``torch.tensor`` bypass that
subclass. But nearly all code gets weights from ``module.weight`` or ``parameters()``.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack
from typing import Any, ClassVar

from torch import nn

from wavelet._utils._torch.patches import Patch, wrap_attribute
from wavelet._utils.blame import delegate


class AwaitsUpdate:
    """Marks the class of a tensor whose update is pending. Its ``drain_engine`` makes that update."""

    drain_engine: ClassVar[Any]


def updating_on_lookup() -> AbstractContextManager[None]:
    """Return a context in which any thread's lookup of a parameter that `AwaitsUpdate` makes that update first."""
    return _PATCH.applied()


def _install(stack: ExitStack) -> None:
    wrap_attribute(stack, nn.Module, "__getattr__", _updating_attribute)
    wrap_attribute(stack, nn.Module, "named_parameters", _updating_parameters)


def _updating_attribute(original: Any) -> Any:
    def __getattr__(module: nn.Module, name: str) -> Any:
        value = delegate(original, module, name)
        if issubclass(kind := type(value), AwaitsUpdate):
            delegate(kind.drain_engine)
        return value

    return __getattr__


def _updating_parameters(original: Any) -> Any:
    def named_parameters(module: nn.Module, *args: Any, **kwargs: Any) -> Iterator[tuple[str, nn.Parameter]]:
        for name, parameter in delegate(original, module, *args, **kwargs):
            if issubclass(kind := type(parameter), AwaitsUpdate):
                delegate(kind.drain_engine)
            yield name, parameter

    return named_parameters


_PATCH = Patch("lookups", _install)
