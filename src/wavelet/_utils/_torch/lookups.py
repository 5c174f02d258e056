"""Applies a parameter's pending update when code fetches it from its module, or its state from the optimizer.

Under exact waves, a step returns before all parameters are updated. Such a parameter temporarily has a tensor subclass
that applies the update at the first use. A C++ extension, TorchScript, ``torch.func`` and ``torch.tensor`` bypass that
subclass. But nearly all code gets weights from ``module.weight`` or ``parameters()``.

``torch.compile`` and ``torch.fx`` would trace the subclass and this patch, so they get neither.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, ClassVar

from torch import Tensor, nn
from torch.fx import Tracer
from torch.optim import Optimizer

from wavelet._utils._torch.compiler import preparing_compiled_calls
from wavelet._utils._torch.patches import Patch, lend_attribute

_finishers: list[Callable[[], None]] = []


class AwaitsUpdate:
    """Marks the class of a tensor whose update is pending. Its ``drain_engine`` makes that update."""

    drain_engine: ClassVar[Any]


@contextmanager
def updating_on_lookup(finish: Callable[[], None]) -> Iterator[None]:
    """Make any thread's lookup of a tensor that `AwaitsUpdate` apply that update first.

    ``finish`` is called before a compiler or a tracer starts. It must apply all updates and leave this context.
    """
    _finishers.append(finish)
    try:
        with _PATCH.applied(), preparing_compiled_calls(finish):
            yield
    finally:
        _finishers.remove(finish)


def _install(stack: ExitStack) -> None:
    lend_attribute(stack, nn.Module, "__getattr__", _updating_attribute(nn.Module.__getattr__))
    lend_attribute(stack, nn.Module, "named_parameters", _updating_parameters(nn.Module.named_parameters))
    lend_attribute(stack, Optimizer, "state", _UpdatedState())
    lend_attribute(stack, Tensor, "__setattr__", _updating_assigned_value(Tensor.__setattr__))
    lend_attribute(stack, Tracer, "trace", _finishing_first(Tracer.trace))


def finish_updates(operands: Iterable[object]) -> None:
    """Finish the updates that any of these weights await, which gives the weights their own class back."""
    for kind in map(type, operands):
        if issubclass(kind, AwaitsUpdate):
            kind.drain_engine()


def _updating_attribute(original: Any) -> Any:
    def __getattr__(module: nn.Module, name: str) -> Any:
        value = original(module, name)
        finish_updates([value])
        return value

    return __getattr__


def _updating_parameters(original: Any) -> Any:
    def named_parameters(module: nn.Module, *args: Any, **kwargs: Any) -> Iterator[tuple[str, nn.Parameter]]:
        for name, parameter in original(module, *args, **kwargs):
            finish_updates([parameter])
            yield name, parameter

    return named_parameters


class _UpdatedState:
    """Stands for ``optimizer.state``, whose keys are the weights. Each is updated together with its state."""

    def __get__(self, optimizer: Optimizer | None, owner: type | None = None) -> Any:
        if optimizer is None or "state" not in vars(optimizer):
            raise AttributeError("state")
        state = vars(optimizer)["state"]
        for weight in list(state):
            finish_updates([weight])
        return state

    def __set__(self, optimizer: Optimizer, state: Any) -> None:
        vars(optimizer)["state"] = state

    def __delete__(self, optimizer: Optimizer) -> None:
        del vars(optimizer)["state"]


def _updating_assigned_value(original: Any) -> Any:
    """In ``other.data = weight``, torch asks only the class of ``other``, which would keep the NaN for good."""

    def __setattr__(tensor: Tensor, name: str, value: Any) -> None:
        if name == "data":
            finish_updates([value])
        original(tensor, name, value)

    return __setattr__


def _finishing_first(original: Any) -> Any:
    """A tracer replaces ``Module.__getattr__`` too, and would bring this patch back after its end."""

    def trace(*args: Any, **kwargs: Any) -> Any:
        for finish in list(_finishers):
            finish()
        return original(*args, **kwargs)

    return trace


_PATCH = Patch("lookups", _install)
