"""One call of an ATen operator, with its arguments by name and the marks of those that hold made-up values."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.tensors import schema_of
from wavelet.optimizations.shadows.marks import DTYPE


class MarkedCall:
    """A call that has not run yet.

    Args:
        marks_of: Returns the marks of a tensor, or None if all of its entries are known.
        holds_indexes: Returns whether a tensor's made-up entries are indexes, whose true values are never negative.

    Attributes:
        name: The operator's name, without the underscore of an in-place variant.
        inputs: All arguments but those that only receive results, by name and with their defaults.
        written: The tensors that the call writes to.
        marked: The tensors among the inputs that hold made-up values, each with its marks.
    """

    def __init__(
        self,
        func: Any,
        args: Any,
        kwargs: dict[str, Any],
        marks_of: Callable[[Tensor], Tensor | None],
        holds_indexes: Callable[[Tensor], bool],
    ) -> None:
        self.func = func
        self.name: str = func.overloadpacket.__name__.removesuffix("_")
        self.holds_indexes = holds_indexes
        self.inputs: dict[str, Any] = {}
        self.written: list[Tensor] = []
        self._args = args
        self._kwargs = kwargs
        self._names: list[str] = []
        for position, argument in enumerate(schema_of(func).arguments):
            value = args[position] if position < len(args) else kwargs.get(argument.name, argument.default_value)
            self._names.append(argument.name)
            if not argument.is_out:
                self.inputs[argument.name] = value
            if argument.alias_info and argument.alias_info.is_write:
                self.written += tensors_among(value)
        tensors = tensors_among(list(self.inputs.values()))
        self.marked = [(tensor, marks) for tensor in tensors if (marks := marks_of(tensor)) is not None]

    def marks(self, value: Any) -> Tensor | None:
        """Return the marks of an argument, or None if it holds no made-up value."""
        return next((marks for tensor, marks in self.marked if tensor is value), None)

    def marks_or_known(self, tensor: Tensor) -> Tensor:
        """Return the marks of an argument, even if all of its entries are known."""
        marks = self.marks(tensor)
        return torch.zeros(tensor.shape, dtype=DTYPE, device="cpu") if marks is None else marks

    def marks_of_first(self) -> Tensor | None:
        """Return the marks of the first argument, or None if any other argument holds made-up values."""
        return self.marks(self._args[0]) if len(self.marked) == 1 else None

    def run(self, replace: Callable[[str, Any], Any]) -> Any:
        """Run the operator on other values, which ``replace`` returns for the name and the value of each argument.

        It gets the tensors of a list one by one. No tensor of the real call is written.
        """

        def replaced(name: str, value: Any) -> Any:
            if isinstance(value, (list, tuple)) and any(isinstance(item, Tensor) for item in value):
                return [replaced(name, item) for item in value]
            replacement = replace(name, value)
            return replacement.clone() if any(value is target for target in self.written) else replacement

        args = map(replaced, self._names, self._args)
        return self.func(*args, **{name: replaced(name, value) for name, value in self._kwargs.items()})


def tensors_among(value: Any) -> Iterator[Tensor]:
    """Yield the tensors in an operator's argument or result."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, (list, tuple)):
        for item in value:
            yield from tensors_among(item)
