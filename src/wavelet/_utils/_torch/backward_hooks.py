"""Notices when a forward leaves Python code for its backward: a hook on a tensor or a node, or on saved tensors."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch.autograd.graph import saved_tensors_hooks
from torch.utils.hooks import RemovableHandle

from wavelet._utils._torch.patches import NoticingPatch, lend_attribute


def is_wavelets(hook: object) -> bool:
    """Whether a gradient hook is Wavelet's. Those read nothing that a later forward changes."""
    function = hook.func if isinstance(hook, partial) else hook
    return str(getattr(function, "__module__", "")).startswith("wavelet.")


@contextmanager
def collecting_hooks() -> Iterator[list[object]]:
    """Yield a list that gets, at the end, the hooks that this thread has added meanwhile and not removed."""
    hooks: list[object] = []
    owners: list[Any] = []
    with BACKWARD_HOOKS.reporting_to(owners.append):
        yield hooks
    for owner in owners:
        if isinstance(owner, saved_tensors_hooks):
            hooks.append(owner.unpack_hook)
        elif owner.id in (table := owner.hooks_dict_ref() or {}):
            hooks.append(table[owner.id])


def _reporting_owner(original: Any) -> Any:
    def method(owner: object, /, *args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            for listener in BACKWARD_HOOKS.listeners:
                listener(owner)
        return original(owner, *args, **kwargs)

    return method


def _install(stack: ExitStack) -> None:
    """Modes and subclasses know ``register_hook`` by its identity, so its handle is watched instead."""
    for kind, name in (RemovableHandle, "__init__"), (saved_tensors_hooks, "__enter__"):
        lend_attribute(stack, kind, name, _reporting_owner(vars(kind)[name]))


BACKWARD_HOOKS = NoticingPatch("backward hooks", _install)
