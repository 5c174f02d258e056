"""Validates operator arguments on the host, so that a check never triggers a CUDA device-side assertion.

On a CPU an index that is out of range raises, and the check that has met it is over. On a GPU it leaves the device
unusable until the process ends. The plain loop may never have such an index: our own trials make it, when they take
four samples of a batch whose labels count all 32, or put outliers where a loss expects probabilities. Trials wait for
the GPU anyway, so they can afford to read their indexes first.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.tensors import TorchDispatchMode, is_higher_order, schema_of
from wavelet._utils.blame import delegate

_Arguments = Mapping[str, Any]


def asserting_on_host(device: torch.device) -> AbstractContextManager[Any]:
    """Return a context in which a bad argument raises before its CUDA kernel is launched.

    It is for trials that run outside a `Sandbox`, which validates arguments itself.
    """
    return _HostAsserts() if device.type == "cuda" else nullcontext()  # type: ignore[no-untyped-call]


class _HostAsserts(TorchDispatchMode):
    supports_higher_order_operators = True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not is_higher_order(func):
            assert_on_host(func, types, args, kwargs)
        return delegate(func, *args, **kwargs)


def assert_on_host(func: Any, types: Any, args: Any, kwargs: _Arguments) -> None:
    """Raise if an ATen operator would fail an assertion on a GPU.

    The arguments are those of ``__torch_dispatch__``, so ``types`` holds the classes of the tensor arguments.
    """
    name = func.overloadpacket.__name__.strip("_")
    is_plain = all(kind is Tensor for kind in types)  # reading a sharded tensor would call a collective
    if name in _FAULT_FINDERS and is_plain and args[0].is_cuda:
        names = (argument.name for argument in schema_of(func).arguments)
        if fault := _FAULT_FINDERS[name]({**dict(zip(names, args, strict=False)), **kwargs}):
            raise RuntimeError(f"{name}: {fault}")


def _out_of_range(indexes: Tensor, size: int, *, may_be_negative: bool = False) -> str:
    if not indexes.numel():
        return ""
    lowest, highest = map(int, indexes.aminmax())
    if highest >= size:
        return f"index {highest} is out of bounds for size {size}"
    if lowest < (-size if may_be_negative else 0):
        return f"index {lowest} is out of bounds for size {size}"
    return ""


def _along_dim(arguments: _Arguments, *, may_be_negative: bool = False) -> str:
    values = arguments["self"]
    size = values.size(arguments["dim"]) if values.dim() else 1
    return _out_of_range(arguments["index"], size, may_be_negative=may_be_negative)


def _flattened(arguments: _Arguments) -> str:
    return _out_of_range(arguments["index"], arguments["self"].numel(), may_be_negative=True)


def _advanced_indexing(arguments: _Arguments) -> str:
    values = arguments["self"]
    dim = 0
    for index in arguments["indices"]:
        is_mask = index is not None and index.dtype in (torch.bool, torch.uint8)
        has_positions = index is not None and not is_mask and dim < values.dim()  # torch rejects too many indexes
        if has_positions and (fault := _out_of_range(index, values.size(dim), may_be_negative=True)):
            return fault
        dim += index.dim() if is_mask else 1
    return ""


def _rows_of_table(arguments: _Arguments) -> str:
    return _out_of_range(arguments["indices"], len(arguments["weight"]))


def _classes(arguments: _Arguments) -> str:
    scores, target = arguments["self"], arguments["target"]
    if "ignore_index" in arguments:
        target = target.masked_fill(target == arguments["ignore_index"], 0)
    return _out_of_range(target, scores.size(min(1, scores.dim() - 1)))


def _no_probabilities(*tensors: Tensor) -> str:
    for tensor in tensors:
        if tensor.numel():
            lowest, highest = map(float, tensor.aminmax())
            if not 0 <= lowest <= highest <= 1:  # so that NaN fails too
                return "all elements should be between 0 and 1"
    return ""


def _binary_cross_entropy(arguments: _Arguments) -> str:
    return _no_probabilities(arguments["self"], arguments["target"])


def _bernoulli(arguments: _Arguments) -> str:
    """Without ``p``, the first argument holds the probabilities."""
    probabilities = arguments.get("p", arguments["self"])
    return _no_probabilities(probabilities) if isinstance(probabilities, Tensor) else ""


def _multinomial(arguments: _Arguments) -> str:
    weights = arguments["self"]
    is_valid = (weights >= 0).all() & weights.isfinite().all() & (weights.sum(-1) > 0).all()
    return "" if is_valid else "the probabilities are negative, not finite or all zero"


def _masked_scatter(arguments: _Arguments) -> str:
    num_selected = int(torch.broadcast_tensors(arguments["mask"], arguments["self"])[0].sum())
    return "the source has fewer elements than the mask selects" if num_selected > arguments["source"].numel() else ""


_FAULT_FINDERS: dict[str, Callable[[_Arguments], str]] = {
    **dict.fromkeys(("gather", "scatter", "scatter_add", "scatter_reduce"), _along_dim),
    **dict.fromkeys(("index_select", "index_add", "index_copy", "index_reduce"), _along_dim),
    "index_fill": partial(_along_dim, may_be_negative=True),
    **dict.fromkeys(("take", "put"), _flattened),
    **dict.fromkeys(("index", "index_put", "index_put_impl"), _advanced_indexing),
    **dict.fromkeys(("embedding", "embedding_bag", "embedding_bag_forward_only"), _rows_of_table),
    **dict.fromkeys(("nll_loss_forward", "nll_loss2d_forward", "multi_margin_loss"), _classes),
    "binary_cross_entropy": _binary_cross_entropy,
    "bernoulli": _bernoulli,
    "multinomial": _multinomial,
    "masked_scatter": _masked_scatter,
}
"""A validator for each ATen operator, named without outer underscores. It returns what is wrong, or an empty string."""
