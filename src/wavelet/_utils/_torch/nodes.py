"""Private parts of single autograd nodes: which gradients a backward wants of them, and the results that they save."""

from contextlib import suppress
from typing import Any

import torch
from torch import Tensor


def is_gradient_wanted(node: Any, edge: int) -> bool:
    """Whether the running backward uses what a node sends along an edge. ``needs_input_grad`` ignores ``inputs=``."""
    below, _ = node.next_functions[edge]
    if below is None:
        return False
    try:
        return bool(torch._C._will_engine_execute_node(below))
    except RuntimeError:  # it refuses to answer for a leaf whose gradient ``autograd.grad`` returns
        return True


def redirect_saved_result(node: Any, memory: Tensor) -> None:
    """Let one of torch's nodes read the result that it has saved, if any, from other memory with the same values.

    ``memory`` must have no graph, and must share the result's count of writes.
    """
    saved = getattr(node, "_raw_saved_result", None)
    if saved is None:
        return
    version = memory._version

    def unpack(packed: Tensor) -> Tensor:
        if packed._version != version:  # torch checks this only for tensors without hooks
            raise RuntimeError(
                "one of the variables needed for gradient computation has been modified by an inplace operation"
            )
        return packed

    pending = [memory]  # the hooks outlive the backward, and the packed tensor does not
    with suppress(RuntimeError):  # a backward has freed the result, or a checkpoint has not kept it
        saved.register_hooks(lambda _: pending.pop(), unpack)
    pending.clear()
