"""Scopes, through which a front end decides how models run without leaving anything on them.

The outermost call of a module asks one scope. That is the thread's, or else that of a front end which is open for the
module's model, or else the launcher's. Without any scope, only a model that `wavelet.optimize` has marked is optimized.
"""

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

from wavelet.tape.forward import ModelState, here
from wavelet.tape.savings import Savings

MARK = "_wavelet"
"""The attribute that each module of an optimized model has. Its ``state`` is the model's `ModelState`."""


class Claim(NamedTuple):
    """A scope's answer for one call: the model's state, where the call counts, and why torch must run it alone."""

    model: ModelState
    savings: Savings
    obstacle: str = ""


Scope = Callable[[nn.Module, "ModelState | None"], "Claim | None"]
"""Takes a module, and its state if it is marked. With None, the call runs as it is and its submodules are asked."""

_model_scopes: list[weakref.ref[ModelScope]] = []
_process_scopes: list[Scope] = []


def leave_alone(_module: nn.Module, marked: ModelState | None) -> Claim | None:
    """The scope that optimizes nothing by itself. No other scope overrides it."""
    return None if marked is None else Claim(marked, marked.savings)


def not_yet(module: nn.Module, marked: ModelState | None) -> Claim | None:
    """The launcher's scope before the first call of a module. It only shows that all models will be optimized."""
    return leave_alone(module, marked)


def scope_of(module: nn.Module) -> Scope:
    """Return the scope that decides a call of the module on this thread."""
    scope: Scope | None = here.scope
    if scope is not None:
        return scope
    opened = (reference() for reference in tuple(_model_scopes))
    scopes = [each.scope for each in opened if each is not None and module in each.modules] or _process_scopes
    return scopes[-1] if scopes and leave_alone not in scopes else leave_alone


@contextmanager
def on_this_thread(scope: Scope) -> Iterator[None]:
    """Let a scope decide for all modules that this thread calls."""
    outer = here.scope
    here.scope = outer if outer is leave_alone else scope
    try:
        yield
    finally:
        here.scope = outer


@contextmanager
def in_this_process(scope: Scope) -> Iterator[None]:
    """Let a scope decide for all modules that no other scope does."""
    _process_scopes.append(scope)
    try:
        yield
    finally:
        _process_scopes.remove(scope)


class ModelScope:
    """Lets a scope decide for the modules of one model, on all threads, until ``close()`` or garbage collection."""

    def __init__(self, model: nn.Module, scope: Scope) -> None:
        self.modules = WeakIdKeyDictionary()
        for module in model.modules():
            self.modules[module] = None
        self.scope = scope
        reference = weakref.ref(self)
        _model_scopes.append(reference)
        self.close = weakref.finalize(self, _model_scopes.remove, reference)
