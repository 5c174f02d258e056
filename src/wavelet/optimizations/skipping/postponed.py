"""Records an operator call, so that it can run later and on other rows than it was given.

1. `CallContext` keeps the grad mode, inference mode and autocast of the call, and notices if a tensor that it reads has
   changed since. `AwaitedTensors` lets the mode run the call before a change that could not be noticed afterwards.
2. `Postponed` keeps the call's arguments, with gaps for the operands that have a row for each token.
3. `result_type` tells what the call will return. That follows from the types of its arguments, so it is found only
   once.

For example, ``F.linear(hidden, weight)`` becomes ``F.linear(_, weight)``. With rows of 16 features and a weight of
shape (32, 16), its result has the shape (0, 32) for no rows, in this and in every other layer of that size.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import lru_cache
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.tensors import version_of, without_dispatch_modes
from wavelet.decisions.refusal import Code, Feature, Refused
from wavelet.optimizations.awaited import memory_of
from wavelet.optimizations.ledger import TOKENS, Ledger

MAX_REMEMBERED = 4096
"""How many results are remembered. A model needs a few dozen, and a few more for each shape of a batch."""
_META = torch.device("meta")

Autocast = tuple[torch.dtype, bool] | None
"""Autocast's dtype and whether it caches its casts; None if it is off."""


def _current_modes(device: str) -> tuple[bool, bool, Autocast]:
    """Return the thread's state on which an operator's result depends: grad mode, inference mode and autocast."""
    autocast = None
    if torch.is_autocast_enabled(device):
        autocast = torch.get_autocast_dtype(device), torch.is_autocast_cache_enabled()
    return torch.is_grad_enabled(), torch.is_inference_mode_enabled(), autocast


def recording() -> AbstractContextManager[Any]:
    """Return a context in which autograd records. Leaving the inference mode turns the grad mode on."""
    is_recording = torch.is_grad_enabled() and not torch.is_inference_mode_enabled()
    return nullcontext() if is_recording else torch.inference_mode(False)


class CallContext:
    """The modes under which an operator was called, and the tensors that it has yet to read.

    Args:
        reads: The tensors that the operator has yet to read.
        device: The device type whose autocast state is kept.
        part: The part of the fast path that fails if a tensor in ``reads`` changes.
    """

    def __init__(self, ledger: Ledger, reads: Sequence[Tensor], device: str = "cpu", part: Feature = TOKENS) -> None:
        self._ledger = ledger
        self._device = device
        self._part = part
        self._modes = _current_modes(device)
        self.has_gradients, _, self.autocast = self._modes
        self._watched: list[tuple[Tensor, int, bool, int]] = []
        if reads:
            self.watch(reads)

    def watch(self, tensors: Sequence[Tensor]) -> None:
        """Say which tensors must not change from now on. They replace those that were watched so far."""
        self._watched = [(tensor, version_of(tensor), tensor.requires_grad, memory_of(tensor)) for tensor in tensors]
        self._ledger.awaited.add(tensors)

    def verify(self) -> None:
        """Fail if a watched tensor was written, swapped, frozen or unfrozen, or was freed as a sharded weight is."""
        for tensor, version, requires_grad, memory in self._watched:
            if type(tensor) is nn.Parameter and tensor.numel() and not tensor.untyped_storage().nbytes():
                # Even a forward that must run to its end cannot go on, since it would read freed memory.
                text = "the forward frees a weight that a skipping layer has yet to read"
                raise Refused(Code.WRITES_IN_PLACE, text, self._part)
            is_swapped = memory_of(tensor) != memory
            if version_of(tensor) != version or tensor.requires_grad != requires_grad or is_swapped:
                text = "the forward changes a tensor that a skipping layer has yet to read"
                self._ledger.note(Code.WRITES_IN_PLACE, text, self._part)

    def call(self, function: Callable[..., Any], *args: Any) -> Any:
        """Verify the watched tensors, and run a function under the modes of the call."""
        if self._watched:
            self.verify()
        if _current_modes(self._device) == self._modes:
            return function(*args)
        with self._restored():
            return function(*args)

    def modes(self) -> AbstractContextManager[None]:
        """Return a context with the modes of the call."""
        if _current_modes(self._device) == self._modes:
            return nullcontext()
        return self._restored()

    @contextmanager
    def _restored(self) -> Iterator[None]:
        has_gradients, is_inference, autocast = self._modes
        dtype, caches_casts = autocast or (None, None)
        with (
            torch.inference_mode(is_inference),  # first, since it sets the grad mode too
            torch.set_grad_enabled(has_gradients),
            torch.autocast(self._device, dtype, autocast is not None, cache_enabled=caches_casts),
        ):
            yield


class TensorType(NamedTuple):
    """The shape, dtype and device of a tensor. A packed matrix is described with zero rows."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device

    @classmethod
    def of_rows(cls, rows: Tensor) -> TensorType:
        """Describe a tensor with a row for each token."""
        return cls((0, *tuple(rows.shape)[1:]), rows.dtype, rows.device)

    def stand_in(self) -> Tensor:
        """Return a tensor of this type, which takes no memory."""
        return torch.empty((), dtype=self.dtype, device=self.device).expand(self.shape)


class Postponed:
    """The call ``func(*args, **kwargs)``, whose arguments at the indexes ``gaps`` are filled in later.

    It does not hold the arguments in the gaps, or they would stay alive and the next flush would compute them.

    Attributes:
        reads: The tensors among the other arguments.
    """

    def __init__(self, func: Any, args: Sequence[Any], kwargs: dict[str, Any], gaps: Sequence[int]) -> None:
        self.func = func
        self.kwargs = kwargs
        self._gaps = gaps
        self._args = list(args)
        for index in gaps:
            self._args[index] = None
        self.reads: list[Tensor] = []
        self._described = self._describe(self._args)

    def __call__(self, *operands: Tensor) -> Any:
        args = self._args.copy()
        for position, index in enumerate(self._gaps):
            args[index] = operands[position]
        return self.func(*args, **self.kwargs)

    def result_type(self, operands: Sequence[TensorType], autocast: Autocast) -> Any:
        """Return the `TensorType` of the result, or a tuple of them. Raises what the operator would."""
        args, kwargs = self._described
        for position, index in enumerate(self._gaps):
            args[index] = operands[position]
        return _result_type(self.func, autocast, args, kwargs)

    def _describe(self, args: list[Any]) -> tuple[list[Any], dict[str, Any]]:
        described_args = args.copy()
        for index, arg in enumerate(args):
            if arg is not None and isinstance(arg, Tensor):
                described_args[index] = self._read(arg)
        described_kwargs = self.kwargs
        for name, arg in self.kwargs.items():
            if isinstance(arg, Tensor):
                described_kwargs = {**described_kwargs, name: self._read(arg)}
        return described_args, described_kwargs

    def _read(self, tensor: Tensor) -> TensorType:
        self.reads.append(tensor)
        return TensorType(tensor.shape, tensor.dtype, tensor.device)


def shape_after(func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> tuple[int, ...] | None:
    """Return the shape that a view gives its first argument; None if it reinterprets the bytes, or needs a tensor."""
    values, *options = args
    if Tensor in map(type, (*options, *kwargs.values())):
        return None
    result: TensorType = _result_type(func, None, (TensorType(values.shape, values.dtype, _META), *options), kwargs)
    return result.shape if result.dtype == values.dtype else None


def _result_type(func: Any, autocast: Autocast, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    try:
        return _call_on_stand_ins(func, autocast, *args, **kwargs)
    except TypeError:  # an argument such as a list cannot be a cache key
        return _call_on_stand_ins.__wrapped__(func, autocast, *args, **kwargs)


@lru_cache(maxsize=MAX_REMEMBERED, typed=True)
def _call_on_stand_ins(func: Any, _autocast: Autocast, /, *args: Any, **kwargs: Any) -> Any:
    """Return the type of a call's result, by running it on dummy tensors.

    No mode and no saved-tensor hook sees this call, since a recomputation would find it cached and not repeat it.
    """

    def stand_in(arg: Any) -> Any:
        return arg.stand_in() if type(arg) is TensorType else arg

    def type_of(result: Tensor) -> TensorType:
        return TensorType(tuple(result.shape), result.dtype, result.device)

    with without_modes(), without_dispatch_modes():
        result = func(*map(stand_in, args), **{name: stand_in(arg) for name, arg in kwargs.items()})
        return type_of(result) if isinstance(result, Tensor) else tuple(map(type_of, result))
