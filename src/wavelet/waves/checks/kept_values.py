"""The values that a forward keeps on modules, such as the loss in ``self.losses.append(loss.detach())``.

A whole batch has one forward, as in the plain loop, so it may keep any value that does not depend on skipped tokens.
Only an audit can show that, so such a value must consist of numbers, which the audit compares. A changed buffer,
parameter, child or hook is no kept value.

For example, ``self.accuracy = correct / total`` passes the audit. ``self.mean = hidden.mean()`` fails it, since that
includes what stands in for the padding. ``self.last = Categorical(logits=scores)`` cannot be compared.
"""

from __future__ import annotations

from collections.abc import Iterable
from types import NoneType
from typing import Any

import numpy
import torch
from torch import Tensor

from wavelet.waves.module_contents import Change
from wavelet.waves.outputs import leaves_of

_SIMPLE = int, float, str, NoneType, torch.dtype, torch.device
_NUMERIC_KINDS = "biuf"
"""NumPy's letters for booleans, integers and floats."""


def first_other_change(changes: Iterable[Change]) -> str:
    """Return the name of a change that is no kept value, or an empty string."""
    return next((change.name.strip(".") for change in changes if not _is_kept_value(change)), "")


def kept_values(changes: Iterable[Change]) -> dict[str, list[Any]]:
    """Return copies of what these changes have kept, by the names of their places."""
    values: dict[str, list[Any]] = {}
    for change in filter(_is_kept_value, changes):
        values.setdefault(change.place.strip("."), []).extend(map(_copied, leaves_of(change.new, 0)))
    return values


def _is_kept_value(change: Change) -> bool:
    return bool(change.place) and all(map(_is_comparable, leaves_of(change.new, 0)))


def _is_comparable(leaf: Any) -> bool:
    if type(leaf) is Tensor:  # and so not deferred
        return leaf.layout == torch.strided and not (leaf.is_nested or leaf.is_complex())
    if isinstance(leaf, (numpy.ndarray, numpy.generic)):
        return leaf.dtype.kind in _NUMERIC_KINDS
    return isinstance(leaf, _SIMPLE)


def _copied(leaf: Any) -> Any:
    """A write in place is undone before the comparison."""
    if isinstance(leaf, (numpy.ndarray, numpy.generic)):
        return torch.from_numpy(numpy.array(leaf))
    return leaf.detach().clone() if isinstance(leaf, Tensor) else leaf
