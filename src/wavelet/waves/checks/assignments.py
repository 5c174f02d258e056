"""Telling which of a forward's assignments to plain attributes are the same with and without skipping.

A whole batch has one forward, as in the plain loop. So it does not matter who reads an attribute, or when, as long as
the forward assigns the plain loop's value. That holds in two cases:

1. The value is assigned before any layer has skipped a token, and is not written to afterwards.
2. The value holds no data: it is a dtype, a device or None.

For example, ``self.offsets = mask.sum(1)`` before the first layer is the first case, and ``self.dtype = x.dtype`` is
the second. ``self.mean = x.mean()`` behind a layer is neither, since it includes what stands in for skipped tokens.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet._utils._torch.modules import noticing_assignments
from wavelet._utils._torch.tensors import version_of
from wavelet.waves.buffers_and_attributes import ABSENT
from wavelet.waves.module_contents import is_same


class _Assignment(NamedTuple):
    """The last assignment to an attribute. ``earlier`` is what it held before the first."""

    module: nn.Module
    name: str
    earlier: Any
    value: Any
    version: int | None
    follows_skipping: bool

    def put(self, value: Any) -> None:
        if value is ABSENT:
            vars(self.module).pop(self.name, None)
        else:
            vars(self.module)[self.name] = value

    def current(self) -> Any:
        return vars(self.module).get(self.name, ABSENT)

    def may_differ(self) -> bool:
        """Whether the plain loop may have left another value."""
        current = self.current()
        if _holds_no_data(current):
            return False
        if is_same(current, self.earlier):  # such as a mode that was switched and switched back
            return False
        return self.follows_skipping or _version(current) != self.version


class Assignments:
    """Records what a forward assigns to the attributes of modules.

    Args:
        module_ids: of the modules whose attributes count.
        has_skipped: tells whether the forward has skipped any token so far.
    """

    def __init__(self, module_ids: Container[int], has_skipped: Callable[[], bool] = lambda: False) -> None:
        self._module_ids = module_ids
        self._has_skipped = has_skipped
        self._last: dict[tuple[int, str], _Assignment] = {}

    def recording(self) -> AbstractContextManager[None]:
        """Surround the forward."""
        return noticing_assignments(self._note)

    def unlike_plain_loop(self, modules: Iterable[tuple[str, nn.Module]]) -> str:
        """Return the name of an attribute of these modules that neither case covers, or an empty string."""
        names = {id(last.module): last.name for last in self._last.values() if last.may_differ()}
        if not names:
            return ""
        return next((f"{path}.{names[id(module)]}".strip(".") for path, module in modules if id(module) in names), "")

    @contextmanager
    def without_bookkeeping(self) -> Iterator[None]:
        """Take back for a while the assignments that a check leaves to the verification of each batch."""
        with ExitStack() as stack:
            for assignment in self._bookkeeping():
                stack.callback(assignment.put, assignment.current())
                assignment.put(assignment.earlier)
            yield

    def undo_bookkeeping(self) -> None:
        """Take them back for good, and forget all."""
        for assignment in self._bookkeeping():
            assignment.put(assignment.earlier)
        self._last.clear()

    def _bookkeeping(self) -> list[_Assignment]:
        return [last for last in self._last.values() if _is_bookkeeping(last.value)]

    def _note(self, module: nn.Module, name: str, value: Any) -> None:
        if id(module) not in self._module_ids:
            return
        key = id(module), name
        earlier = self._last[key].earlier if key in self._last else vars(module).get(name, ABSENT)
        self._last[key] = _Assignment(module, name, earlier, value, _version(value), self._has_skipped())


def _holds_no_data(value: Any) -> bool:
    return value is None or isinstance(value, (torch.dtype, torch.device))


def _is_bookkeeping(value: Any) -> bool:
    """Whether it is of a kind that describes a batch: positions, lengths, a mask, a shape or a dtype.

    Other values mostly come from activations. A check refuses them, which spares the batch an attempt that would fail.
    """
    if type(value) is Tensor:
        return not (value.is_floating_point() or value.is_complex())
    return isinstance(value, torch.Size) or _holds_no_data(value)


def _version(value: Any) -> int | None:
    return version_of(value) if type(value) is Tensor else None
