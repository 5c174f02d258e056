"""Noticing code that saves, restores or seeds torch's random state, as it must to draw the same dropout masks twice.

Such code, like a cached contrastive loss, is right only if both passes draw in the same way: with torch's own dropout,
on tensors of the same shapes. One of the passes may run in the backward or in the training loop, where nothing sees it.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

import torch

from wavelet._utils._torch.interception import is_out_of_reach

REPLAYS = "the loss saves or restores the random state, so it may rely on its dropout masks"

_WRAPPERS = (__name__, "torch.random", "torch.cuda.random", "torch._compile", "torch._dynamo.eval_frame", "contextlib")
_lock, _local = threading.Lock(), threading.local()
_originals: list[tuple[Any, str, Any]] = []
_users: list[None] = []


@contextmanager
def noticing_replays(notice: Callable[[], object]) -> Iterator[None]:
    """Call ``notice`` whenever code on this thread goes through torch's functions for the random state.

    Torch and Wavelet themselves do not count. Neither does the forward of a custom autograd function, which is never
    rewritten and replays only itself, as the activation checkpointing of other libraries does.
    """
    outer = getattr(_local, "notices", ())
    with _lock:
        if not _users:
            _install()
        _users.append(None)
    _local.notices = (*outer, notice)
    try:
        yield
    finally:
        _local.notices = outer
        with _lock:
            _users.pop()
            while _originals and not _users:
                setattr(*_originals.pop())


def _install() -> None:
    """Replace the globals that torch's functions use, so that those functions are noticed under any name."""
    for module, name, wrap in (
        (torch.random, "default_generator", _NoticedGenerator),
        (torch.cuda.random, "_lazy_init", _noticed),
        (torch.cuda.random, "_lazy_call", _noticed),
    ):
        _originals.append((module, name, original := getattr(module, name)))
        setattr(module, name, wrap(original))


class _NoticedGenerator:
    def __init__(self, generator: torch.Generator) -> None:
        self._generator = generator

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._generator, name)
        return _noticed(found) if name in ("get_state", "set_state", "manual_seed", "seed") else found


def _noticed(function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        if (notices := getattr(_local, "notices", ())) and not is_out_of_reach() and _is_called_by_the_user():
            for notice in notices:
                notice()
        return function(*args, **kwargs)

    return call


def _is_called_by_the_user() -> bool:
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_globals.get("__name__") in _WRAPPERS:
        frame = frame.f_back
    return frame is None or not str(frame.f_globals.get("__name__")).startswith(("torch.", "wavelet."))
