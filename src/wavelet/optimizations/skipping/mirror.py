"""Keeps CPU copies of the token ids and labels that a forward uses on a GPU, so that reading them needs no wait.

1. The host has a copy of the batch's integer tensors.
2. Models shift, pad and reshape these tensors. Each such operator is repeated on the copies, if all its operands have a
   copy.
3. The result is only a guess, so the GPU compares it with the real tensor. A difference fails the attempt like any
   other.

For example, a loss takes ``labels[:, 1:].reshape(-1)`` of labels of shape (2, 5). Both operators also run on the host's
copy. The cross-entropy then finds the labelled tokens in a copy of shape (8,), while the GPU is still at an earlier
layer.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.utils.weak import WeakIdKeyDictionary

from wavelet._utils._torch.tensors import tree_map_only, version_of
from wavelet._utils.blame import delegate
from wavelet.decisions.refusal import Code
from wavelet.devices.host import describes_samples, known_values, on_host, send
from wavelet.model.writes import as_tuple
from wavelet.optimizations.ledger import Ledger

_NAMES = (
    *("__getitem__", "__setitem__", "view", "reshape", "flatten", "contiguous", "squeeze", "unsqueeze", "expand"),
    *("cat", "concat", "stack", "chunk", "split", "roll", "flip", "pad", "repeat", "gather", "clone", "detach"),
    *("to", "long", "int", "bool", "arange", "new_zeros", "new_full", "zeros_like", "ones_like", "full_like"),
    *("masked_fill", "masked_fill_", "where", "eq", "ne", "lt", "gt", "ge", "__eq__", "__invert__", "__and__"),
    *("add", "sub", "__rsub__", "mul", "sum", "cumsum", "argmax", "clamp"),
)
_NAMED = {getattr(owner, name) for owner in (torch, Tensor, F) for name in _NAMES if hasattr(owner, name)}
_FOLLOWED = {operator for operator in _NAMED if not isinstance(operator, torch.dtype)}  # ``torch.long`` is a dtype
_MAX_ELEMENTS = 2**20
"""The largest tensor that is followed. Repeating its operators takes the host's time, which is to be saved."""
_CPU = torch.device("cpu")


class Mirror:
    """The host's copies of the integer tensors in one forward.

    Args:
        ledger: The record of the current attempt, which gets a failure if a copy differs from the GPU's tensor.
    """

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._copies = WeakIdKeyDictionary()  # for each tensor its copy, and by how much its version is ahead of that

    def call(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Call an operator, and repeat it on the host if it makes integers of known integers."""
        host_arguments = None
        if func in _FOLLOWED and args:
            is_other_tensor = isinstance(args[0], Tensor) and not _is_followable(args[0])
            if not is_other_tensor:
                # This comes before the call, since an operator that writes would make the copies look stale.
                host_arguments = self._host_arguments(func, args, kwargs)
        result = delegate(func, *args, **kwargs)
        if host_arguments is not None:
            self._repeat(func, host_arguments, result)
        return result

    def knows(self, tensor: Tensor) -> bool:
        """Whether `values` needs no wait."""
        return tensor.is_cpu or self._current_copy(tensor) is not None

    def guess(self, tensor: Tensor) -> Tensor | None:
        """Return the host's copy of a tensor, or None if it has no current one.

        The GPU compares the two without making the host wait. A difference fails the attempt when the alarms are read.
        """
        if tensor.is_cpu:
            return tensor
        copy = self._current_copy(tensor)
        if copy is None:
            return None
        # A write that no version counts, such as one through ``.data``, leaves the copy stale.
        text = "token ids or labels have changed in a way that the host cannot see"
        on_mismatch = partial(self._ledger.note, Code.HIDDEN_CODE, text)
        self._ledger.alarms.add((tensor != send(copy, tensor.device)).any(), on_mismatch)
        return copy.clone()  # a later write is repeated on the copy, and must not reach what the caller keeps

    def values(self, tensor: Tensor) -> Tensor:
        """Return a tensor's values on the CPU, waiting for them if need be."""
        guessed = self.guess(tensor)
        return on_host(tensor) if guessed is None else guessed

    def _host_arguments(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Return the positional and the named arguments for the host; None if one of the tensors has no copy."""
        copies: list[Tensor | None] = []

        def for_host(value: Any) -> Any:
            if isinstance(value, Tensor):
                # The operator may write to a tensor on the CPU, which must not happen twice.
                copy = value.clone() if value.is_cpu else self._current_copy(value)
                copies.append(copy)
                return copy
            is_device = isinstance(value, torch.device) or value.startswith("cuda")
            return _CPU if is_device else value

        host_args, host_kwargs = tree_map_only((Tensor, torch.device, str), for_host, (args, kwargs))
        if any(copy is None for copy in copies):
            return None
        if func is torch.arange:  # it would otherwise use the default device
            host_kwargs["device"] = _CPU
        return host_args, host_kwargs

    def _repeat(self, func: Any, host_arguments: Any, result: Any) -> None:
        """Run an operator on the host, and keep what it returns as the copies of the GPU's ``result``."""
        outputs = [output for output in as_tuple(result) if output is not None]
        if not all(map(_is_followable, outputs)):
            return
        host_args, host_kwargs = host_arguments
        with suppress(RuntimeError, IndexError):  # the GPU reports the same fault later
            copies = func(*host_args, **host_kwargs)
            for output, copy in zip(outputs, as_tuple(copies), strict=False):
                self._keep(output, copy)

    def _current_copy(self, tensor: Tensor) -> Tensor | None:
        """Return the host's copy of a tensor; None if it has none, or if it was written without the copy."""
        if tensor not in self._copies:
            batch_values = known_values(tensor) if _is_followable(tensor) else None
            if batch_values is None:
                return None
            self._keep(tensor, batch_values.clone())
        copy, versions_ahead = self._copies[tensor]
        # A write that was repeated here has advanced both versions, and any other only the tensor's.
        is_current = version_of(tensor) - version_of(copy) == versions_ahead
        return copy if is_current else None

    def _keep(self, tensor: Tensor, copy: Tensor) -> None:
        if copy.is_cpu:  # after ``.to(0)`` it is not, since a number names a GPU too
            self._copies[tensor] = copy, version_of(tensor) - version_of(copy)


def _is_followable(value: Any) -> bool:
    """Whether this is a small integer tensor on a GPU, such as ids, labels or a mask."""
    is_integer = type(value) is Tensor and value.is_cuda and not value.is_floating_point()
    return is_integer and describes_samples(value) and value.numel() <= _MAX_ELEMENTS
