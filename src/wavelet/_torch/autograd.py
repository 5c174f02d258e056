"""Private parts of autograd."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.utils import checkpoint

StopRecomputationError = checkpoint._StopRecomputationError


def next_node_number() -> int:
    """Return the sequence number of the next graph node that this thread creates."""
    return torch.autograd._get_sequence_nr()  # type: ignore[attr-defined]


def node_number(node: Any) -> int:
    """Return a graph node's sequence number."""
    return int(node._sequence_nr())


def is_in_backward() -> bool:
    """Return whether this thread is running a backward."""
    return torch._C._current_graph_task_id() != -1


def gradient_hooks(tensor: Tensor) -> list[Any]:
    """Return the hooks that ``register_hook`` has added."""
    return list((tensor._backward_hooks or {}).values())


def has_gradient_hooks(tensor: Tensor) -> bool:
    """Return whether a hook sees the gradient, before or after it is accumulated."""
    return bool(tensor._backward_hooks or tensor._post_accumulate_grad_hooks)


def gradient_hook_tables(tensor: Tensor) -> list[dict[int, Any]]:
    """Return the dicts that hold those hooks."""
    return [each for each in (tensor._backward_hooks, tensor._post_accumulate_grad_hooks) if each]
