"""Runs any operator that only computes on lazy tensors of which every entry is known, such as ``hidden[:, 0]``.

Such a tensor is lazy only because it is a view: a write to it must reach its base, and the other way round.
"""

import re
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet.tape.forward import run_on_ordinary
from wavelet.tape.lazy.parts import KnownPart
from wavelet.tape.lazy.strides import is_expanded, laid_out, without_gaps
from wavelet.tape.lazy.substitute import replaced
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.recording.tape import as_results

NOT_RUN: Any = object()
_BINARY = "and or xor sub div floordiv mod pow matmul"
_READS = frozenset(
    {
        *(f"__{name}__" for name in ("bool", "float", "int", "index", "format", "getitem", "eq", "ne", "invert")),
        *(f"__{side}{name}__" for side in ("", "r") for name in _BINARY.split()),
    }
)
"""The Python operators that only read."""
_SHOW_MEMORY = re.compile(
    r"numpy|.*data_ptr|.*stride.*|.*storage.*|is_contiguous|is_set_to|is_shared|dim_order|record_stream|module_load"
    r"|register_.*|view_as_complex.*|slice_inverse|(slice|select|diagonal)_scatter"
)
"""The names of the operators that depend on more than a tensor's values, besides those that return an alias."""
_IGNORE_LAYOUT = frozenset(
    {"linear", "addmm", "layer_norm", "cross_entropy", "nll_loss", "sum", "mean", "tolist", "setitem", "copy"}
)
"""Their results have the same strides for any operand."""
_WRITE_TO_STATISTICS = frozenset({"batch_norm", "instance_norm", "native_batch_norm"})
_NAMESPACES = (Tensor, ""), (torch, ""), (F, ""), (torch.linalg, "linalg_"), (torch.special, "special_")


def run_on_known_values(call: OperatorCall) -> Any:
    """Return the operator's result, or `NOT_RUN` if it needs the true tensors."""
    if not all(lazy.part.is_known for lazy in call.lazies) or not _only_reads_lazies(call):
        return NOT_RUN
    if call.name not in _IGNORE_LAYOUT and not all(_has_known_order(lazy.part) for lazy in call.lazies):
        return NOT_RUN
    values = {id(lazy): known_values(lazy.part) for lazy in call.lazies}
    args, kwargs = replaced((call.args, call.kwargs), lambda lazy: values[id(lazy)])
    result = run_on_ordinary(call.func, args, kwargs)
    storages = [tensor.untyped_storage() for tensor in values.values()]
    for item in as_results(result):
        is_dense = type(item) is Tensor and item.layout is torch.strided and not item.is_nested
        if is_dense and any(item.untyped_storage() is storage for storage in storages):
            return NOT_RUN  # an operator that returns an alias has no other effect
    return result


def known_values(part: KnownPart) -> Tensor:
    """Return the values of a part that is known, in the plain loop's order in memory. They must not be written."""
    return laid_out(part.marked().values, without_gaps(part.shape, part.strides))


def _has_known_order(part: KnownPart) -> bool:
    """Most operators lay out their result as their operand is, and some draw random numbers in that order."""
    is_vector = sum(size > 1 for size in part.shape) < 2
    return is_vector or (part.strides is not None and not is_expanded(part.shape, part.strides))


def _only_reads_lazies(call: OperatorCall) -> bool:
    name = getattr(call.func, "__name__", "")
    if name in _READS:
        return True
    first = call.args[0] if call.args else None
    if name == "__setitem__":
        return type(first) is not LazyTensor
    if name.startswith("_") or _SHOW_MEMORY.fullmatch(name) or not _is_of_torch(call.func, name):
        return False
    writes_to_first = name.endswith("_") or call.kwargs.get("inplace")
    if writes_to_first:
        return type(first) is Tensor and name != "set_"
    return name not in _WRITE_TO_STATISTICS or all(lazy is first for lazy in call.lazies)


def _is_of_torch(func: Any, name: str) -> bool:
    return any(getattr(space, name.removeprefix(prefix), None) is func for space, prefix in _NAMESPACES)
