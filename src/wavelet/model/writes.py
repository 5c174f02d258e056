"""Tells which tensors a call of one of torch's functions writes to."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet._utils._torch.tensors import has_storage, is_operator, mutable_arguments

_AUGMENTED = (
    *("setitem", "iadd", "isub", "imul", "itruediv", "idiv", "ifloordiv", "imod", "ipow"),
    *("iand", "ior", "ixor", "ilshift", "irshift"),
)
_KEEP_VALUES = frozenset({"requires_grad_", "share_memory_", "detach_"})
"""These are named as in-place operators are, but write no values."""


def _in_place_functions() -> set[Any]:
    """Return the functions that write to their first argument, which is a list for those named ``_foreach_``."""
    functions = {getattr(Tensor, f"__{name}__") for name in _AUGMENTED}
    for owner in (Tensor, torch, nn.init, nn.functional):
        names = (name for name in dir(owner) if name.endswith("_") and not name.endswith("__"))
        functions.update(getattr(owner, name) for name in names if name not in _KEEP_VALUES)
    return functions


WRITERS = frozenset(_in_place_functions())


def is_write(func: Any, kwargs: dict[str, Any]) -> bool:
    """Whether a call says by its name or its options that it changes one of its arguments."""
    return func in WRITERS or "out" in kwargs or bool(kwargs.get("inplace"))


def written_by(func: Any, args: Any, kwargs: dict[str, Any]) -> list[Tensor]:
    """Return the dense tensors among the `targets_of` a call."""
    return list(filter(has_own_storage, targets_of(func, args, kwargs)))


def targets_of(func: Any, args: Any, kwargs: dict[str, Any]) -> list[Any]:
    """Return the arguments that a call is about to write to, as its name or its options say."""
    targets = [*as_sequence(kwargs.get("out"))]
    if func in WRITERS or kwargs.get("inplace"):
        targets += as_sequence(args[0] if args else kwargs.get("tensor"))  # ``nn.init`` passes its tensor by name
    return targets


def implicitly_written(func: Any, args: Any, kwargs: dict[str, Any]) -> list[Any]:
    """Return the running statistics that a norm updates, or what an operator of ``torch.ops`` may write to."""
    if func is F.batch_norm:
        return list(args[1:3]) if kwargs["training"] else []
    if func is F.instance_norm:
        return [kwargs["running_mean"], kwargs["running_var"]] if kwargs["use_input_stats"] else []
    return mutable_arguments(func, args, kwargs) if is_operator(func) else []


def has_own_storage(value: Any) -> bool:
    """Whether a value is a dense tensor, unlike sharded or quantized weights and those inside ``torch.func``."""
    if type(value) not in (Tensor, nn.Parameter) or value.layout != torch.strided:
        return False
    return has_storage(value) and not value.is_nested


def as_sequence(target: Any) -> Sequence[Any]:
    """Return the items of an argument that may be one tensor or a list of tensors."""
    return target if isinstance(target, (list, tuple)) else (target,)
