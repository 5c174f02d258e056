"""The traced graphs that cannot be programs, since they do more than compute new tensors on one device."""

import operator
from collections.abc import Collection, Sequence
from typing import Any

import torch
from torch import Tensor, fx
from torch.nn import functional as F

from wavelet._utils._torch import dynamo
from wavelet._utils._torch.dynamo import example_of, memory_of, traced_shape
from wavelet._utils._torch.tensors import version_of
from wavelet.tape.savings import name_of

_STATISTICS = "running_mean", "running_var"
_ON_NUMBERS = frozenset({"full", "add", "sub", "mul", "truediv", "pow", "sqrt", "rsqrt", "log", "to", "float"})
"""The operators with which a block may compute a constant on the host, such as the scale of its attention."""


class NoProgramError(Exception):
    """A block, or one call of it, cannot be a program. The message says why, as a clause."""


def require_plain_operators(graph: fx.Graph, device: torch.device) -> None:
    """Refuse an operator that may have unseen effects, or that a CUDA graph cannot capture."""
    host_constants: set[fx.Node] = set()
    for node in graph.nodes:
        is_opaque = node.op == "call_function" and not dynamo.is_operator_of_torch(node.target)
        if is_opaque or node.op in ("get_attr", "call_module"):
            raise NoProgramError("the block calls a custom function, a custom operator or a checkpoint")
        if dynamo.is_data_dependent(node):
            raise NoProgramError(f"the block reads a tensor on the host, in {name_of(node.target)}")
        if device.type != "cpu" and _copies_from_host(node, host_constants):
            raise NoProgramError(f"the block sends values from the host, in {name_of(node.target)}")
        if isinstance(example := example_of(node), Tensor):
            if example.device != device:  # a kernel takes a number on the host as an argument, which a graph freezes
                is_made_here = node.op != "placeholder" and name_of(node.target) in _ON_NUMBERS
                if example.dim() or not is_made_here or not host_constants.issuperset(node.all_input_nodes):
                    raise NoProgramError("the block computes on several devices")
                host_constants.add(node)
            if example.layout is not torch.strided or example.is_nested or example.is_complex():
                raise NoProgramError("the block computes with a sparse, nested or complex tensor")


def _copies_from_host(node: fx.Node, host_constants: Collection[fx.Node]) -> bool:
    """Such a copy waits for the GPU, and so cannot be captured."""
    if node.args and isinstance(node.args[0], fx.Node) and node.args[0] in host_constants:
        return name_of(node.target) in ("to", "cuda", "type_as") and example_of(node).is_cuda
    if node.target in (torch.tensor, torch.as_tensor, "new_tensor"):
        return not isinstance(node.args[-1], fx.Node) and 0 not in traced_shape(example_of(node))
    if node.target not in (operator.getitem, operator.setitem):
        return False
    index = node.args[1]
    return any(isinstance(item, list) for item in (index if isinstance(index, tuple) else (index,)))


def require_new_outputs(tensors: Sequence[fx.Node], outputs: Sequence[fx.Node]) -> None:
    """Refuse outputs that share their memory, since a program returns copies."""
    if not outputs or not all(isinstance(example_of(node), Tensor) for node in outputs):
        raise NoProgramError("the block returns or stores a size")
    memories = {memory_of(example_of(node)) for node in outputs}
    if len(memories) < len(outputs) or any(memory_of(example_of(node)) in memories for node in tensors):
        raise NoProgramError("an output of the block is a view of an input or of another output")


def require_no_writes(graph: fx.Graph, tensors: Sequence[fx.Node], what: str) -> None:
    """Refuse a write to these tensors, which a proof, a warm-up or a replay would repeat. ``what`` names them.

    An alias from ``.data`` counts its writes by itself, and the kernels of normalizations count none.
    """
    memories = {memory_of(example_of(node)) for node in tensors}

    def is_alias(node: fx.Node) -> bool:
        return isinstance(example_of(node), Tensor) and memory_of(example_of(node)) in memories

    for node in graph.nodes:
        name = name_of(node.target) if node.op != "placeholder" else ""
        is_normalization = "batch_norm" in name or "instance_norm" in name
        is_known_to_read = node.target is F.batch_norm and _is_training(node) is False
        statistics = [item for item in node.all_input_nodes if is_alias(item) and example_of(item).dim() == 1]
        if node.target is F.batch_norm:
            statistics = [item for item in statistics if item in (*node.args[1:3], *map(node.kwargs.get, _STATISTICS))]
        updates = is_normalization and not is_known_to_read and statistics
        if updates or (is_alias(node) and version_of(example_of(node))):
            raise NoProgramError(f"the block writes to {what}")


def _is_training(batch_norm: fx.Node) -> Any:
    return batch_norm.args[5] if len(batch_norm.args) > 5 else batch_norm.kwargs.get("training", False)


def is_statistic(node: fx.Node) -> bool:
    """Whether a weight is only BatchNorm's statistic or its counter, which no result reads while it is updated."""

    def is_update(user: fx.Node) -> bool:
        if user.target is F.batch_norm:
            return node in user.args[1:3] and _is_training(user) is True
        return user.target == "add_" and user.args == (node, 1) and not user.users

    return bool(node.users) and all(map(is_update, node.users))
