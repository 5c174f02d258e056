"""A bucket of gradients that is still arriving, with the work that waits for it and the tensors that wait for that.

A *withheld* tensor has a subclass and no memory. Any use of its elements first finishes its bucket. Waiting needs no
action from another rank, so the ranks may use their tensors at different points without a deadlock. No decision depends
on which transfers have ended, so the results do not depend on timing.

If a bucket never arrives, its weights and their state are released without the update, so that they can be saved.
"""

import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.ambient import Ambient, never_compiled
from wavelet._utils._torch.compiler import as_if_not_compiling
from wavelet._utils._torch.lookups import AwaitsUpdate, finish_updates
from wavelet._utils._torch.placeholders import placeholder
from wavelet._utils._torch.tensors import tree_leaves, without_subclass_overrides
from wavelet._utils.interrupts import interrupts_later
from wavelet.exchange.errors import ExchangeError
from wavelet.model.guarded import Guard

Rule = Callable[..., Any]
RULES: dict[Any, Rule] = {}
"""The functions that need not wait. A rule takes the function and its arguments, and may return ``NotImplemented``."""
_LAYOUT_METHODS = frozenset({Tensor.stride, Tensor.is_contiguous})
"""A placeholder has the strides of the true data."""

_lock = threading.RLock()  # any thread may use a weight
_arrival_of: dict[int, Arrival] = {}  # by the id of a withheld tensor
_gradient_of: dict[int, ArrivingGradient] = {}  # likewise, if that tensor is a gradient


@contextmanager
def undisturbed() -> Iterator[None]:
    """Surround the waves' own work. It keeps out other threads, signal handlers, and the modes of the user's code."""
    plain = Ambient(False, False, None, None, torch.get_default_dtype())
    # Optimizers have other formulas for the compiler.
    with interrupts_later(), _lock, plain.restored(), as_if_not_compiling():
        yield


@dataclass
class ArrivingGradient:
    """One parameter's gradient.

    Attributes:
        values: Its place in the bucket, on which the deferred work runs.
        norm: Its 2-norm after the work that has been deferred so far, or NaN if that is not known.
    """

    arrival: Arrival
    values: Tensor
    norm: float


def gradient_behind(tensor: object) -> ArrivingGradient | None:
    """Return what a withheld gradient stands for, or None for any other object."""
    return _gradient_of.get(id(tensor))


class Arrival:
    """The all-gather of one bucket, which holds whole layers.

    Args:
        wait: Returns when the bucket is complete.
        nbytes: The size of the bucket.
        is_borrowed: Whether the bucket is DDP's, which the next backward overwrites.
        on_end: Called with this object when it has been finished, or has failed.

    Attributes:
        failure: The error that has kept the deferred work from being done, or None.
        behind: The ids of the tensors that lack their update because of that error.
    """

    def __init__(
        self, wait: Callable[[], None], nbytes: int, on_end: Callable[[Arrival], None], *, is_borrowed: bool
    ) -> None:
        self.nbytes = nbytes
        self.failure: Exception | None = None
        self.behind: set[int] = set()
        self._on_end, self._is_borrowed = on_end, is_borrowed
        self._work: list[Callable[[], object]] = [wait]
        self._withheld: list[Tensor] = []

    def defer(self, work: Callable[[], object]) -> None:
        """Run ``work`` after the arrival and the work that was deferred before it."""
        self._work.append(work)

    def withhold(self, tensors: Iterable[Tensor]) -> None:
        """Make any use of these tensors finish the bucket."""
        for tensor in tensors:
            if id(tensor) not in _arrival_of:  # an optimizer may list a tied weight twice
                _arrival_of[id(tensor)] = self
                self._withheld.append(tensor)
                _GUARD.raise_([tensor])

    def withhold_gradient(self, tensor: Tensor, gradient: ArrivingGradient) -> None:
        """Withhold a tensor whose data are the gradient's ``values``."""
        _gradient_of[id(tensor)] = gradient
        self.withhold([tensor])

    @never_compiled(callees_too=True)
    def finish(self) -> None:
        """Wait for the bucket, do the deferred work, and give the tensors their values.

        If another rank has died, this sets ``failure``, and only the gradients stay withheld.
        """
        with undisturbed():
            if self.failure is not None or not self._work:
                return
            work, self._work = self._work, []
            try:
                while work:
                    work.pop(0)()
            except Exception as error:
                self._give_up(error)
                if not isinstance(error, ExchangeError):
                    raise
            else:
                self._release()
                self._on_end(self)

    def _give_up(self, error: Exception) -> None:
        self.failure = error
        written = [tensor for tensor in self._withheld if id(tensor) not in _gradient_of]
        self.behind = set(map(id, written))
        self._withheld = [tensor for tensor in self._withheld if id(tensor) not in self.behind]
        for tensor in written:
            _GUARD.leave(tensor)
            del _arrival_of[id(tensor)]
        self._on_end(self)

    def _release(self) -> None:
        gradients = [self._release_last() for _ in range(len(self._withheld))]
        copies: dict[int, Tensor] = {}
        # Most scripts have dropped their gradients by now, and those need no copy.
        for reference, gradient in gradients if self._is_borrowed else ():
            if gradient is not None and (tensor := reference()) is not None:
                if id(gradient) not in copies:
                    copies[id(gradient)] = gradient.values.clone()
                tensor.data = copies[id(gradient)]

    def _release_last(self) -> tuple[weakref.ref[Tensor], ArrivingGradient | None]:
        tensor = self._withheld.pop()
        _GUARD.leave(tensor)
        del _arrival_of[id(tensor)]
        return weakref.ref(tensor), _gradient_of.pop(id(tensor), None)


def lost_update(failure: Exception) -> ExchangeError:
    """Return the error for code that needs the gradients of a bucket that has failed."""
    suspect = failure.suspect if isinstance(failure, ExchangeError) else None
    return ExchangeError(f"the last update could not be completed: {failure}", suspect)


class _Awaiting(AwaitsUpdate):
    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        """Let ``type(weight)(data)`` make a tensor of the weight's own class."""
        return cls.__bases__[-1](*args, **kwargs)

    def await_update(self) -> None:
        if (arrival := _arrival_of.get(id(self))) is not None:  # or another thread has just finished it
            arrival.finish()
            if arrival.failure is not None and id(self) in _gradient_of:
                raise lost_update(arrival.failure) from arrival.failure


class _Withholding(Guard):
    """The one guard of all withheld tensors. A function finishes only the buckets of its own arguments."""

    def call(self, function: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> Any:
        if function in _LAYOUT_METHODS:
            with without_subclass_overrides():
                return function(*arguments, **named)
        if function in RULES:
            with interrupts_later(), _lock:
                result = RULES[function](function, *arguments, **named)
            if result is not NotImplemented:
                return result
        return super().call(function, arguments, named)

    def stand_in_for(self, data: Tensor) -> Tensor:
        return placeholder(data.shape, data.stride(), data.dtype)


def _finish_buckets_of(operands: Any) -> None:
    for leaf in tree_leaves(operands):  # torch also looks into subclasses of lists, which are leaves here
        finish_updates(leaf if isinstance(leaf, (list, tuple)) else [leaf])


_GUARD = _Withholding(_finish_buckets_of, marker=_Awaiting)
