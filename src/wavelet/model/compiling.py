"""Applies ``torch.compile`` to a model's forward, and detects the modules that the user has compiled."""

import sys
from collections.abc import Iterable
from types import CodeType
from typing import Any

import torch
from torch import nn

from wavelet._utils._torch.compiler import is_compiled, is_itself_compiled, refuse_graphs

__all__ = ["are_any_compiled", "compiled_forward", "has_compiled_parts", "is_compiled", "refuse_graphs"]

_numbers: dict[Any, int] = {}
_codes: dict[int, CodeType] = {}


def has_compiled_parts(model: nn.Module) -> bool:
    """Like `is_compiled`, but without importing the compiler if nobody has."""
    return are_any_compiled(model.modules())


def are_any_compiled(modules: Iterable[nn.Module]) -> bool:
    """Whether any of the modules is itself compiled. This does not import the compiler."""
    return "torch._dynamo" in sys.modules and any(map(is_itself_compiled, modules))


def compiled_forward(model: nn.Module, *, release_lock: bool) -> Any:
    """Return the forward of ``model``, compiled as a whole.

    The forward is wrapped in a function of ours. Models of the same structure share its code object, and so the
    compiled code. Other models get their own, since the compiler gives up on a code object after eight versions.

    Args:
        release_lock: Whether compiled code runs without the GIL, so that the waves can overlap. On the CPU the default
            Python wrapper holds the GIL through each kernel, and the C++ wrapper does not.
    """
    number = _numbers.setdefault(_outline(model), len(_numbers))
    forward = model.forward

    def run(*args: Any, **kwargs: Any) -> Any:
        return forward(*args, **kwargs)

    run.__code__ = _codes.setdefault(number, run.__code__.replace(co_name=f"model_{number}"))
    return torch.compile(run, options={"cpp_wrapper": True} if release_lock else None)


def _outline(model: nn.Module) -> Any:
    tensors = [(name, tuple(t.shape), t.dtype) for name, t in (*model.named_parameters(), *model.named_buffers())]
    return tuple(tensors), tuple(repr(part) if not list(part.children()) else type(part) for part in model.modules())
