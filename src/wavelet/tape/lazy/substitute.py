"""The base class of the tensors that stand for another, and the calls that get the true tensor in their place."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.overrides import enable_reentrant_dispatch

from wavelet._utils._torch.ambient import is_in_function, never_compiled
from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.tensors import is_held_by_torch
from wavelet.tape.errors import LazyTensorError
from wavelet.tape.operators.arguments import find_arguments, map_arguments
from wavelet.tape.savings import name_of


class Substitute(Tensor):
    """A tensor without memory, which stands for the tensor that the plain loop has in its place.

    A subclass handles some operators in its ``__torch_function__``. All other code gets the result of `plain`.

    Attributes:
        switch: The argument of `wavelet.optimize` under which no tensor of this class is made.
    """

    switch = "skip=False"
    _refuses_gradient = False
    __setattr__ = object.__setattr__  # the patched one is slower, and ``__torch_function__`` sees an assignment here
    # Code that tests ``__class__`` takes the plain loop's branch. ``type`` and ``isinstance`` still find the subclass.
    __class__ = Tensor  # type: ignore[assignment]

    def plain(self, cause: Any) -> Tensor:
        """Return the ordinary tensor with torch's values, strides, aliases and gradient. It is the same each time.

        ``cause`` is the operator that needs it, or a text.
        """
        raise NotImplementedError

    def as_subclass(self, cls: type[Any]) -> Any:
        """Torch's method does not ask ``__torch_function__``."""
        return self.plain("as_subclass").as_subclass(cls)

    def _refuse_unseen_use(self) -> None:
        """Code that has taken this object unseen would send a gradient to it, where that would be lost.

        A hook notices that in a whole backward. ``torch.autograd.grad`` would skip the hook, so a custom function is
        already refused in its forward.
        """
        if self._refuses_gradient and not is_in_function():
            return
        with without_modes():
            if not self.requires_grad or self.is_inference():
                return
            if is_in_function() and is_held_by_torch(self):
                _refuse(self.switch)
            if not self._refuses_gradient:
                self._refuses_gradient = True
                Tensor.register_hook(self, partial(_refuse, self.switch))  # type: ignore[no-untyped-call]

    @classmethod
    @never_compiled(callees_too=True)
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        """Serve C++ code, which has not asked ``__torch_function__``. Autograd has already taken the wrong edges."""
        kwargs = kwargs or {}
        needs_gradient = any(tensor.requires_grad for tensor in substitutes_in((*args, *kwargs.values())))
        with enable_reentrant_dispatch():
            args, kwargs = unwrapped(args, kwargs, func)
        result = func(*args, **kwargs)
        if needs_gradient and torch.is_grad_enabled() and _has_derivative(func, result):
            cause = f"C++ code passes an activation to {name_of(func)} and needs its gradient"
            raise LazyTensorError(cause, cls.switch)
        return result


def _refuse(switch: str, _gradient: Tensor | None = None) -> None:
    cause = "C++ code, or a custom function's stored `apply`, has taken an activation without Wavelet's knowledge"
    raise LazyTensorError(cause, switch)


def _has_derivative(func: Any, result: Any) -> bool:
    if func is torch.ops.aten.detach.default or func.namespace == "c10d":
        return False
    results = result if isinstance(result, (tuple, list)) else [result]
    return any(isinstance(item, Tensor) and (item.is_floating_point() or item.is_complex()) for item in results)


def substitutes_in(values: Any) -> list[Substitute]:
    """Return the substitutes among some arguments."""
    return find_arguments(values, Substitute)


def replaced(value: Any, replace: Callable[[Any], Any]) -> Any:
    """Return a value with ``replace(substitute)`` in the place of each substitute."""
    return map_arguments(value, replace, Substitute)


def unwrapped(args: tuple[Any, ...], kwargs: dict[str, Any], cause: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments of a call with ordinary tensors alone."""
    plain: tuple[tuple[Any, ...], dict[str, Any]] = replaced((args, kwargs), lambda tensor: tensor.plain(cause))
    return plain
