"""Reading the autograd graph of a loss: which tensors it trains, and whether another thread may run its backward."""

from __future__ import annotations

from collections import Counter
from functools import cache
from typing import Any

from torch import Tensor
from torch.autograd.function import BackwardCFunction


class Graph:
    """The nodes below a loss.

    Attributes:
        nodes: all nodes except those that accumulate a gradient.
        leaves: for each accumulating node, the tensor whose ``.grad`` it writes.
        uses: for each node, how many edges lead to it.
        kinds: the types of ``nodes``.
    """

    def __init__(self, loss: Tensor) -> None:
        self.nodes: list[Any] = [] if loss.grad_fn is None else [loss.grad_fn]
        self.leaves: dict[Any, Tensor] = {}
        self.uses: Counter[Any] = Counter()
        uses = self.uses
        for node in self.nodes:  # grows while it is read
            for below, _ in node.next_functions:
                if below in uses:
                    uses[below] += 1
                elif below is not None:
                    uses[below] = 1
                    if type(below).__name__ == "AccumulateGrad":
                        self.leaves[below] = below.variable
                    else:
                        self.nodes.append(below)
        self.kinds = set(map(type, self.nodes))

    @property
    def python_function(self) -> str:
        """The name of a custom ``autograd.Function`` in the graph, which may run anything; empty without one."""
        return min((kind.__name__ for kind in self.kinds if issubclass(kind, BackwardCFunction)), default="")

    def obstacle(self) -> str:
        """Say why the backward must run alone on the caller's thread; empty if it need not.

        Recomputation runs module code and swaps the global random state, both of which the next forward uses too.
        """
        if name := self.python_function:
            return f"the backward runs Python code ({name})"
        if any(map(has_hooks, self.nodes)):
            return "the backward recomputes or unpacks activations"
        return ""


def has_hooks(node: Any) -> bool:
    """Whether a node saved a tensor through hooks, as activation checkpointing and offloading do."""
    for name in _saved_names(type(node)):  # type: ignore[arg-type]
        saved = getattr(node, name)
        for each in saved if isinstance(saved, tuple) else (saved,):
            if each is not None and each.unpack_hook is not None:
                return True
    return False


@cache
def _saved_names(kind: type) -> tuple[str, ...]:
    return tuple(name for name in dir(kind) if name.startswith("_raw_saved_"))
