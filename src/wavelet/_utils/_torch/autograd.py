"""Private parts of autograd."""

from collections.abc import Callable
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.nn.utils import parametrize
from torch.utils import checkpoint

ALLOCATION_EVENT = torch._C._profiler._EventType.Allocation
is_profiling = torch._C._autograd._profiler_enabled
StopRecomputationError = checkpoint._StopRecomputationError


class ActivationDropped(RuntimeError):
    """Raised on reading a saved tensor after a forward that kept none.

    Reading a checkpointed tensor can raise this too, since its recomputation reads other saved tensors.
    """


class SelfContainedFunction(torch.autograd.Function):
    """A custom function of ours whose backward only computes gradients from what it has saved, as torch's nodes do."""


def runs_unknown_code(kind: type) -> bool:
    """Return whether a node type belongs to a custom autograd function whose backward may run arbitrary code."""
    function = getattr(kind, "_forward_cls", torch.autograd.Function)
    return issubclass(kind, BackwardCFunction) and not issubclass(function, SelfContainedFunction)


def is_multi_grad_hook(hook: object) -> bool:
    """Whether ``register_multi_grad_hook`` has made this hook, in order to wait for the gradients of all tensors."""
    return getattr(hook, "__qualname__", "").startswith("register_multi_grad_hook.<locals>.get_inner_hook")


def clear_cached_weights() -> None:
    """Drop the weights that autocast and ``parametrize.cached()`` keep. Their nodes belong to an earlier forward."""
    torch.clear_autocast_cache()
    parametrize._cache.clear()


def next_node_number() -> int:
    """Return the sequence number of the next graph node that this thread creates."""
    return torch.autograd._get_sequence_nr()  # type: ignore[attr-defined]


def node_number(node: Any) -> int:
    """Return a graph node's sequence number."""
    return int(node._sequence_nr())


def set_node_number(node: Any, number: int) -> None:
    """Set a node's sequence number. Of the nodes that are ready, a backward runs the highest first."""
    node._set_sequence_nr(number)


def saved_tensors(node: Any) -> list[Tensor]:
    """Return the tensors that a node holds for its backward, unless hooks would have to unpack them."""
    names = () if has_hooks(node) else _saved_names(type(node))  # type: ignore[arg-type]
    found: list[Any] = []
    for name in names:
        value = getattr(node, name.removeprefix("_raw"), None)
        found += value if isinstance(value, tuple) else (value,)
    if names and isinstance(node, BackwardCFunction) and not runs_unknown_code(type(node)):
        found += node.saved_tensors
    return [value for value in found if isinstance(value, Tensor)]


def running_statistics(node: Any) -> list[Tensor]:
    """Return the running mean and variance that a node of BatchNorm, or of its derivative, has saved."""
    if "BatchNorm" not in type(node).__name__ or not hasattr(node, "_saved_running_mean"):
        return []
    return [tensor for tensor in (node._saved_running_mean, node._saved_running_var) if tensor is not None]


def reads_running_statistics(node: Any) -> bool:
    """Return whether a BatchNorm node's backward reads the running statistics, as it does outside training mode."""
    for flag in ("_saved_training", "_saved_train", "_saved_update"):
        if hasattr(node, flag):
            return not getattr(node, flag)
    return any(word in type(node).__name__ for word in ("NoUpdate", "NoTraining"))  # the others are only for training


def saved(node: Any, name: str) -> Any:
    """Return what a node has saved for its backward under the name of an argument."""
    return getattr(node, f"_saved_{name}")


def is_recomputed(node: Any, name: str) -> bool:
    """Return whether reading a saved value would run a checkpointed forward again."""
    hook = getattr(getattr(node, f"_raw_saved_{name}", None), "unpack_hook", None)
    return getattr(hook, "__module__", None) == checkpoint.__name__


def is_in_backward() -> bool:
    """Return whether this thread is running a backward."""
    return torch._C._current_graph_task_id() != -1


def current_backward() -> int:
    """Return a number that identifies the backward which this thread is running."""
    return torch._C._current_graph_task_id()


def is_reached(node: Any) -> bool:
    """Return whether the running backward gives a node, which is not a leaf's, its gradient."""
    return bool(torch._C._will_engine_execute_node(node))


def run_after(node: Any, others: list[Any]) -> None:
    """Let each backward run a node as late as if it had been made just before some others."""
    node._set_sequence_nr(max(0, min(other._sequence_nr() for other in others) - 1))


def keeps_graph() -> bool:
    """Return whether the running backward retains its graph."""
    return bool(torch._C._autograd._get_current_graph_task_keep_graph())


def after_backward(callback: Callable[[], None]) -> None:
    """Call a function once the running backward has ended."""
    torch.autograd.Variable._execution_engine.queue_callback(callback)


def copy_gradient_hooks(source: Tensor, target: Tensor) -> None:
    """Give a leaf the gradient hooks and the post-accumulate hooks of another."""
    if not has_gradient_hooks(source):
        return
    target.requires_grad_(True)  # a frozen weight accepts no hook
    for hook in (source._backward_hooks or {}).values():
        target.register_hook(hook)
    for hook in (source._post_accumulate_grad_hooks or {}).values():
        target.register_post_accumulate_grad_hook(hook)
    target.requires_grad_(source.requires_grad)


def has_gradient_hooks(tensor: Tensor) -> bool:
    """Return whether a hook sees the gradient, before or after it is accumulated."""
    return bool(tensor._backward_hooks or tensor._post_accumulate_grad_hooks)


def gradient_hook_tables(tensor: Tensor) -> list[dict[int, Any]]:
    """Return the non-empty dicts that hold the tensor's gradient hooks and post-accumulate hooks."""
    return [table for table in (tensor._backward_hooks, tensor._post_accumulate_grad_hooks) if table]


def has_hooks(node: Any) -> bool:
    """Whether a node saved a tensor through hooks, as activation checkpointing and offloading do.

    In versions of torch that do not expose these hooks, every saved tensor counts as hooked.
    """
    for name in _saved_names(type(node)):  # type: ignore[arg-type]
        saved = getattr(node, name)
        for tensor in saved if isinstance(saved, tuple) else (saved,):
            if tensor is not None and getattr(tensor, "unpack_hook", True) is not None:
                return True
    return False


@cache
def _saved_names(kind: type) -> tuple[str, ...]:
    return tuple(name for name in dir(kind) if name.startswith("_raw_saved_"))
