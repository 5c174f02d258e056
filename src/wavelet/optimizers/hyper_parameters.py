"""Snapshots and compares the hyperparameters of an optimizer's groups, so that each update uses those of its batch."""

from collections.abc import Sequence
from math import isfinite
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

HyperParameters = tuple[dict[str, Any], ...]
"""A read-only snapshot of each parameter group's entries, without ``params``."""


def read_hyper_parameters(optimizer: Optimizer, before: HyperParameters | None = None) -> HyperParameters:
    """Return a snapshot of the optimizer's hyperparameters, or ``before`` itself if nothing has changed."""
    groups = optimizer.param_groups
    if before is not None and len(before) == len(groups) and all(map(_unchanged, groups, before)):
        return before
    return tuple({name: cloned_value(value) for name, value in group.items() if name != "params"} for group in groups)


def changed_entries(old: dict[str, Any], new: dict[str, Any]) -> dict[str, Any]:
    """Return the entries of ``new`` that are missing from ``old`` or have another value there."""
    return {name: value for name, value in new.items() if name not in old or not same_value(old[name], value)}


def same_value(old: Any, new: Any) -> bool:
    """Compare two values, including tensors (by their elements) and objects whose ``==`` is not a bool."""
    if old is new:
        return True
    if isinstance(old, Tensor) or isinstance(new, Tensor):
        return isinstance(old, Tensor) and isinstance(new, Tensor) and torch.equal(old, new)
    try:
        return type(old) is type(new) and bool(old == new)
    except TypeError, ValueError, RuntimeError:
        return False


class Numbers:
    """Packs the numeric hyperparameters, such as learning rates, into a list that the ranks can average.

    Args:
        first: The current hyperparameters. They fix the list's layout for as long as the groups stay the same.
        room: The minimum length of the list, which leaves space for groups that are added later. It is doubled until
            all values fit.
    """

    def __init__(self, first: HyperParameters, room: int = 32) -> None:
        entries = [(index, *entry) for index, group in enumerate(first) for entry in group.items()]
        self._places = [(index, name, len(_numbers(value))) for index, name, value in entries if _numbers(value)]
        self.count = sum(size for _, _, size in self._places)
        self.room = room
        while self.room < self.count:
            self.room *= 2
        self._last = first, self._read(first)

    def read(self, hyper_parameters: HyperParameters) -> list[float]:
        """Return all numeric hyperparameters in one list, which always has the same length."""
        last, numbers = self._last  # one atomic read, since several threads call this
        if hyper_parameters is not last:
            numbers = self._read(hyper_parameters)
            self._last = hyper_parameters, numbers
        return numbers

    def replaced(self, hyper_parameters: HyperParameters, numbers: Sequence[float]) -> HyperParameters:
        """Return the hyperparameters with their values replaced by ``numbers``, or the same object if none differs."""
        if numbers == self.read(hyper_parameters):
            return hyper_parameters
        groups, rest = [dict(group) for group in hyper_parameters], iter(numbers)
        for index, name, size in self._places:
            new = [next(rest) for _ in range(size)]
            own = _entry(groups, index, name)
            if len(own) == size and own != new:
                groups[index][name] = _converted_like(groups[index][name], new)
        return tuple(groups)

    def _read(self, hyper_parameters: HyperParameters) -> list[float]:
        found: list[float] = []
        for index, name, size in self._places:
            own = _entry(hyper_parameters, index, name)
            found += own if len(own) == size else [0.0] * size
        return found + [0.0] * (self.room - self.count)


def _entry(groups: Sequence[dict[str, Any]], index: int, name: str) -> list[float]:
    """Return the numbers of one group's entry, or an empty list if the snapshot predates that group."""
    return _numbers(groups[index].get(name)) if index < len(groups) else []


def _converted_like(value: Any, numbers: list[float]) -> Any:
    """Convert ``numbers`` to the form of ``value``: a tensor, a tuple, a list or a scalar."""
    if isinstance(value, Tensor):
        return torch.full_like(value, numbers[0])
    return type(value)(numbers) if isinstance(value, (tuple, list)) else numbers[0]


def _numbers(value: Any) -> list[float]:
    """Return a hyperparameter's values as floats, or an empty list unless they are all finite numbers."""
    if isinstance(value, Tensor):
        return [float(value)] if value.numel() == 1 and isfinite(value) else []
    parts = value if isinstance(value, (tuple, list)) else (value,)
    if all(isinstance(part, (int, float)) and not isinstance(part, bool) and isfinite(part) for part in parts):
        return [float(part) for part in parts]
    return []


def _unchanged(group: dict[str, Any], before: dict[str, Any]) -> bool:
    return len(group) == len(before) + 1 and all(
        name in before and same_value(before[name], value) for name, value in group.items() if name != "params"
    )


def cloned_value(value: Any) -> Any:
    """Return a detached copy of a tensor, and any other value as it is."""
    return value.detach().clone() if isinstance(value, Tensor) else value
