"""Reading the autograd graph of a loss: which tensors it trains, and whether another thread may run its backward."""

from __future__ import annotations

from collections import Counter
from typing import Any

from torch import Tensor
from torch.autograd.function import BackwardCFunction

from wavelet._torch.autograd import SHOWS_SAVED_HOOKS, has_hooks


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
            if not SHOWS_SAVED_HOOKS:
                return "this version of torch does not show whether the backward recomputes activations; upgrade it"
            return "the backward recomputes or unpacks activations"
        return ""
