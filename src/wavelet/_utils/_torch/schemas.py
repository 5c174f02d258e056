"""Reading from the schema of an operator of ``torch.ops`` which of its arguments it writes to."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch._ops import OpOverload, OpOverloadPacket

from wavelet._utils._torch.tensors import schema_of, tree_leaves


def is_operator(func: Any) -> bool:
    """Return whether a function is one of ``torch.ops``, with or without the name of an overload."""
    return isinstance(func, (OpOverload, OpOverloadPacket))


def mutable_arguments(operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> list[torch.Tensor]:
    """Return the tensors that a call may write to. Without the name of an overload, any of them counts."""
    is_packet = isinstance(operator, OpOverloadPacket)
    overloads = [getattr(operator, name) for name in operator.overloads()] if is_packet else [operator]
    written = []
    for overload in overloads:
        for position, argument in enumerate(schema_of(overload).arguments):
            if argument.alias_info is not None and argument.alias_info.is_write:
                is_positional = position < len(args) and not argument.kwarg_only
                written.append(args[position] if is_positional else kwargs.get(argument.name))
    return [leaf for leaf in tree_leaves(written) if isinstance(leaf, torch.Tensor)]
