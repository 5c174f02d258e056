"""Detects when activation checkpointing begins to recompute: both of its variants enter ``torch.random.fork_rng``."""

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import torch

from wavelet._utils._torch.patches import Patch, wrap_attribute
from wavelet._utils.attributes import replaced_attributes

Guard = Callable[[AbstractContextManager[Any], bool], AbstractContextManager[Any]]
"""Takes the ``fork_rng`` context and its ``enabled`` flag, and returns the context to enter in its place."""

_local = threading.local()


@contextmanager
def guarding_recomputation(guard: Guard | None) -> Iterator[None]:
    """Pass this thread's recomputations through ``guard``; None leaves them to torch."""
    with replaced_attributes(_local, guard=guard), _PATCH.applied():
        yield


def _install(stack: ExitStack) -> None:
    wrap_attribute(stack, torch.random, "fork_rng", _guarded)


def _guarded(original: Callable[..., Any]) -> Callable[..., Any]:
    def fork_rng(*args: Any, **kwargs: Any) -> Any:
        context = original(*args, **kwargs)
        guard = getattr(_local, "guard", None)
        return context if guard is None else guard(context, bool(kwargs.get("enabled", True)))

    return fork_rng


_PATCH = Patch("recomputation", _install)
