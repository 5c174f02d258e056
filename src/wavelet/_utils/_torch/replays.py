"""Detects code that saves, restores or seeds torch's random state, as it must to draw the same dropout masks twice.

Such code, like a cached contrastive loss, is right only if both passes draw in the same way: with torch's own dropout,
on tensors of the same shapes. One of the passes may run in the backward or in the training loop, where nothing sees it.
"""

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from types import FrameType, ModuleType
from typing import Any

import torch

from wavelet._utils._torch.interception import is_out_of_reach
from wavelet._utils._torch.patches import NoticingPatch, wrap_attribute

REPLAYS = "the loss saves or restores the random state, so it may rely on its dropout masks"

_WRAPPERS = (__name__, "torch.random", "torch.cuda.random", "torch._compile", "torch._dynamo.eval_frame", "contextlib")


def noticing_replays(notice: Callable[[], object]) -> AbstractContextManager[None]:
    """Call ``notice`` whenever the user's code on this thread reads, sets or seeds torch's random state.

    Calls from torch and from Wavelet are ignored. So are calls in the forward of a custom autograd function, such as
    another library's activation checkpointing. Such a function saves the state only to repeat its own operators, and
    Wavelet never replaces those operators, so both passes draw the same masks. Calls in inference mode or in a
    ``torch.func`` transform are ignored too.
    """
    return _PATCH.reporting_to(notice)


def _install(stack: ExitStack) -> None:
    """Replace the globals that torch's functions use, so that those functions are noticed under any name."""
    wrap_attribute(stack, torch.random, "default_generator", _NoticedGenerator)
    wrap_attribute(stack, torch.cuda.random, "_lazy_init", _noticed)
    wrap_attribute(stack, torch.cuda.random, "_lazy_call", _noticed)
    stack.callback(setattr, torch.random, "__class__", type(torch.random))
    torch.random.__class__ = _RandomModule


_PATCH = NoticingPatch("random state", _install)


class _NoticedGenerator:
    def __init__(self, generator: torch.Generator) -> None:
        self.generator = generator

    def __getattr__(self, name: str) -> Any:
        found = getattr(self.generator, name)
        return _noticed(found) if name in ("get_state", "set_state", "manual_seed", "seed") else found


class _RandomModule(ModuleType):
    """The class of the patched ``torch.random``. Its functions see `_NoticedGenerator`, and other code the original."""

    @property
    def default_generator(self) -> torch.Generator:
        _notice()  # the caller's use of the original generator cannot be observed
        generator: torch.Generator = vars(self)["default_generator"].generator
        return generator


def _noticed(function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        _notice()
        return function(*args, **kwargs)

    return call


def _notice() -> None:
    notices = _PATCH.listeners
    if notices and not is_out_of_reach() and _is_called_by_the_user():
        for notice in notices:
            notice()


def _is_called_by_the_user() -> bool:
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_globals.get("__name__") in _WRAPPERS:
        frame = frame.f_back
    return frame is None or not str(frame.f_globals.get("__name__")).startswith(("torch.", "wavelet."))
