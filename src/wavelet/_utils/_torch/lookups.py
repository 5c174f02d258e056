"""Applies a parameter's pending update when code fetches it from its module.

Under exact waves, a step returns before all parameters are updated. Such a parameter temporarily has a tensor subclass
and no memory, and an operator applies its update first. A C++ extension may ask for its address without any operator,
but nearly all such code gets its weights from ``module.weight``.

``torch.compile``, ``torch.export`` and ``torch.fx`` would trace the subclass and this patch, so they get neither.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor, nn
from torch._guards import TracingContext
from torch.fx import Tracer

from wavelet._utils._torch.compiler import preparing_compiled_calls
from wavelet._utils._torch.patches import Patch, lend_attribute

_finishers: list[Callable[[], None]] = []


class AwaitsUpdate:
    """Marks the class of a tensor whose values are still arriving, or whose update is pending."""

    def await_update(self) -> None:
        """Give the tensor its values and its own class."""
        raise NotImplementedError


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
    lend_attribute(stack, Tensor, "__setattr__", _updating_assigned_value(Tensor.__setattr__))
    lend_attribute(stack, nn.Parameter, "__new__", staticmethod(_updating_wrapped_value(nn.Parameter.__new__)))
    lend_attribute(stack, Tracer, "trace", _finishing_first(Tracer.trace))
    lend_attribute(stack, TracingContext, "__init__", _finishing_first(TracingContext.__init__))  # as an export makes


def are_updates_pending() -> bool:
    """Whether a compiled function would now have to wait for all updates before it could run."""
    return bool(_finishers)


def finish_all_updates() -> None:
    """Apply all pending updates, before a change to how they would be made."""
    for finish in list(_finishers):
        finish()


def finish_updates(operands: Iterable[Any]) -> bool:
    """Finish the updates that any of these tensors await, and return whether there were any."""
    has_waited = False
    for operand in operands:
        if issubclass(type(operand), AwaitsUpdate):  # a proxy may compute its ``__class__``
            operand.await_update()
            has_waited = True
    return has_waited


def _updating_attribute(original: Any) -> Any:
    def __getattr__(module: nn.Module, name: str) -> Any:
        value = original(module, name)
        finish_updates([value])
        return value

    return __getattr__


def _updating_assigned_value(original: Any) -> Any:
    """In ``other.data = weight``, torch asks only the class of ``other``, which would keep the placeholder for good."""

    def __setattr__(tensor: Tensor, name: str, value: Any) -> None:
        if name == "data":
            finish_updates([value])
        original(tensor, name, value)

    return __setattr__


def _updating_wrapped_value(original: Any) -> Any:
    """``nn.Parameter(weight)`` would take the weight's temporary class for a custom one."""

    def __new__(kind: type, *args: Any, **kwargs: Any) -> Any:
        finish_updates([*args, *kwargs.values()])
        return original(kind, *args, **kwargs)

    return __new__


def _finishing_first(original: Any) -> Any:
    """This patch must not end during a trace: fx would bring it back, and Dynamo's guards would miss it."""

    def trace(*args: Any, **kwargs: Any) -> Any:
        finish_all_updates()
        return original(*args, **kwargs)

    return trace


_PATCH = Patch("lookups", _install)
