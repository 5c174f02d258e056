"""Detects which global random generators other threads draw from, such as a thread that prefetches batches.

Rewinding such a generator would make that thread draw the same numbers twice. A generator's state does not show who
has drawn, so the patch notes which thread looks up a function such as ``numpy.random.rand``. It hands out the original
function, since compilers such as Numba recognize functions by their identity.

A native function that was looked up earlier, as by ``from numpy.random import rand``, is not noticed.
"""

import enum
import os
import random
import sys
import threading
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache, partial
from types import FrameType, ModuleType
from typing import Any

import numpy
import torch
from torch import Tensor

from wavelet._utils._torch.patches import NoticingPatch
from wavelet._utils.interrupts import living_threads


class GlobalGenerator(enum.Enum):
    """The generators that all threads share. ``TORCH`` stands for the default generators of all devices."""

    PYTHON = "Python's"
    NUMPY = "NumPy's"
    TORCH = "torch's"


_INSTANCES = {
    GlobalGenerator.PYTHON: vars(random)["_inst"],
    GlobalGenerator.NUMPY: vars(numpy.random.mtrand)["_rand"],
    GlobalGenerator.TORCH: torch.default_generator,
}
_PYTHON_SOURCES = "random", "getrandbits"
"""All other functions of Python's generator, such as ``shuffle``, draw through these two methods."""
_TORCH_FUNCTIONS = (
    *("rand", "rand_like", "randn", "randn_like", "randint", "randint_like", "randperm"),
    *("bernoulli", "multinomial", "normal", "poisson", "binomial", "_standard_gamma", "_sample_dirichlet"),
)
_TENSOR_METHODS = (
    *("uniform_", "normal_", "random_", "bernoulli_", "exponential_", "geometric_", "cauchy_", "log_normal_"),
    *("bernoulli", "multinomial"),
)
_DRAWING_PACKAGES = "torch.distributions", "torch.nn", "torch.utils.data"
_OWN_THREADS = "wavelet "
"""The names of the waves' threads begin with this."""

_used_by_others: set[GlobalGenerator] = set()
_used_by_training: set[GlobalGenerator] = set()


@contextmanager
def noticing_other_threads() -> Iterator[None]:
    """Surround work that may rewind the generators. A process without threads of the user's is not patched."""
    current = threading.current_thread()
    if all(thread is current or thread.name.startswith(_OWN_THREADS) for thread in living_threads()):
        yield
        return
    with _PATCH.reporting_to(_used_by_training.add):
        yield


def used_by_other_threads() -> set[GlobalGenerator]:
    """Return the generators that other threads have drawn from since the outermost `noticing_other_threads` began."""
    return _used_by_others.copy() if _PATCH.is_installed else set()


def _is_training_thread() -> bool:
    return bool(_PATCH.listeners) or threading.current_thread().name.startswith(_OWN_THREADS)


def _looked_up(generator: GlobalGenerator, function: Callable[..., Any]) -> Callable[..., Any]:
    """Note that a descriptor's caller is about to call ``function``, and return what it should call."""
    if not _may_draw(sys._getframe(2)):
        return function
    if _is_training_thread():
        _used_by_training.add(generator)
    elif generator is GlobalGenerator.TORCH:  # only the arguments show which generator it uses
        return partial(_call_on_other_thread, function)
    else:
        _used_by_others.add(generator)
    return function


def _may_draw(caller: FrameType) -> bool:
    """Whether code that looks a function up may call it for the user. Imports and torch's tables only list it."""
    name = str(caller.f_globals.get("__name__"))
    if name.startswith(("wavelet.", "torch.")) and not name.startswith(_DRAWING_PACKAGES):
        return False
    for frame, _ in traceback.walk_stack(caller):
        name = str(frame.f_globals.get("__name__"))
        if name.startswith("wavelet."):  # the training script itself may be running as an import
            break
        if name == "importlib._bootstrap":
            return False
    return True


def _call_on_other_thread(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if kwargs.get("generator") not in (None, torch.default_generator) or _is_training_thread():
        return function(*args, **kwargs)
    _used_by_others.add(GlobalGenerator.TORCH)
    with between_draws():
        return function(*args, **kwargs)


def between_draws() -> AbstractContextManager[Any]:
    """Return a lock to hold while reading or writing torch's random state.

    While it accesses that state, torch waits for its generator's mutex and holds the GIL. Another thread's
    ``bernoulli`` can hold that mutex while it waits for the GIL, which would deadlock. Waiting for this lock instead
    releases the GIL.
    """
    return _lock_of_process(os.getpid())


@cache
def _lock_of_process(pid: int) -> AbstractContextManager[Any]:
    """A forked worker needs a new lock, since it may have inherited a held one."""
    return threading.RLock()


class _ModuleFunction:
    """A descriptor for a function that stays in its module's ``__dict__``, where other code may still replace it."""

    def __init__(self, generator: GlobalGenerator, name: str) -> None:
        self._generator = generator
        self._name = name

    def __get__(self, module: ModuleType | None, owner: type) -> Any:
        return self if module is None else _looked_up(self._generator, vars(module)[self._name])

    def __set__(self, module: ModuleType, function: Any) -> None:
        vars(module)[self._name] = function


class _InheritedMethod:
    """A descriptor that notes lookups of a method inherited from a native base, on all instances or on ``only``."""

    def __init__(self, generator: GlobalGenerator, method: Any, only: object) -> None:
        self._generator = generator
        self._method = method
        self._only = only

    def __get__(self, instance: object, owner: type) -> Any:
        method = self._method.__get__(instance, owner)
        is_noticed = instance is not None and (self._only is None or instance is self._only)
        return _looked_up(self._generator, method) if is_noticed else method


@cache
def _module_class(base: type, generator: GlobalGenerator, names: tuple[str, ...]) -> type:
    return type(base.__name__, (base,), {name: _ModuleFunction(generator, name) for name in names})


@cache
def _numpy_functions() -> tuple[str, ...]:
    """Return the names of the methods of NumPy's global generator that change its state."""
    methods = (name for name in dir(numpy.random.RandomState) if not name.startswith("_") and name != "get_state")
    return tuple(name for name in (*methods, "ranf", "sample") if name in vars(numpy.random))


def _notice_functions(stack: ExitStack, generator: GlobalGenerator, module: ModuleType, names: tuple[str, ...]) -> None:
    base: type = type(module)
    stack.callback(setattr, module, "__class__", base)
    module.__class__ = _module_class(base, generator, names)


def _notice_methods(
    stack: ExitStack, generator: GlobalGenerator, owner: type, names: Iterable[str], only: object = None
) -> None:
    for name in names:
        if name not in vars(owner):  # otherwise another library has replaced the method
            setattr(owner, name, _InheritedMethod(generator, getattr(owner, name), only))
            stack.callback(delattr, owner, name)


def _install(stack: ExitStack) -> None:
    _used_by_others.clear()
    _used_by_training.clear()
    _notice_functions(stack, GlobalGenerator.PYTHON, random, _PYTHON_SOURCES)
    _notice_methods(stack, GlobalGenerator.PYTHON, random.Random, _PYTHON_SOURCES, _INSTANCES[GlobalGenerator.PYTHON])
    _notice_functions(stack, GlobalGenerator.NUMPY, numpy.random, _numpy_functions())
    _notice_functions(stack, GlobalGenerator.TORCH, torch, _TORCH_FUNCTIONS)
    _notice_methods(stack, GlobalGenerator.TORCH, Tensor, _TENSOR_METHODS)


_PATCH = NoticingPatch("draws", _install)
