"""Reads the autograd graph of a loss: what it trains and saves, and whether another thread may run its backward."""

import copy
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from torch import Tensor, nn

from wavelet._utils._torch import self_tests
from wavelet._utils._torch.autograd import (
    has_hooks,
    node_number,
    reads_running_statistics,
    running_statistics,
    runs_unknown_code,
    saved_tensors,
    set_node_number,
)
from wavelet._utils._torch.tensors import base_of, without_dispatch_modes
from wavelet.model.writes import has_own_storage


class Graph:
    """The autograd nodes that are reachable from a loss, or from several tensors.

    Attributes:
        nodes: All nodes except those that accumulate a gradient.
        leaves: For each accumulating node, the tensor whose ``.grad`` it writes.
        uses: For each node, how many edges lead to it.
        kinds: The types of ``nodes``.
    """

    def __init__(self, *roots: Tensor) -> None:
        self.nodes: list[Any] = list(dict.fromkeys(root.grad_fn for root in roots if root.grad_fn is not None))
        self.leaves: dict[Any, Tensor] = {}
        uses: dict[Any, int] = {}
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
        self.uses = Counter(uses)
        self.kinds = set(map(type, self.nodes))

    @property
    def python_function(self) -> str:
        """The name of a foreign ``autograd.Function`` in the graph, which may run anything; empty without one."""
        return min((kind.__name__ for kind in self.kinds if runs_unknown_code(kind)), default="")

    def with_leaves(self, is_kept: Callable[[Tensor], bool]) -> Graph:
        """Return the same graph with only the leaves for whose tensors ``is_kept`` is true."""
        graph = copy.copy(self)
        graph.leaves = {node: leaf for node, leaf in self.leaves.items() if is_kept(leaf)}
        return graph

    def activation_bytes(self) -> int:
        """Return the memory that the graph holds for its backward, without the parameters."""
        held = (
            tensor
            for node in self.nodes
            for tensor in saved_tensors(node)
            if type(tensor) is Tensor and not tensor.is_sparse
        )
        storages = {tensor.untyped_storage() for tensor in held if not isinstance(base_of(tensor), nn.Parameter)}
        return sum(storage.nbytes() for storage in storages)

    def obstacle(self) -> str:
        """Say why the backward must run alone on the caller's thread, or return an empty string.

        Recomputation runs module code and swaps the global random state, both of which the next forward uses too.
        """
        if name := self.python_function:
            return f"the backward runs Python code ({name})"
        if reason := self_tests.obstacle(self_tests.SECOND_WAVE):
            return reason
        if any(map(has_hooks, self.nodes)):
            return "the backward recomputes or unpacks activations"
        return ""


def interleave(graphs: Sequence[Graph]) -> None:
    """Make one backward advance through all of these graphs at the same pace, and not through one after another."""
    placed = [
        (place / len(graph.nodes), node)
        for graph in graphs
        for place, node in enumerate(sorted(graph.nodes, key=node_number))
    ]
    placed.sort(key=lambda pair: pair[0])
    for (_, node), number in zip(placed, sorted(node_number(node) for _, node in placed), strict=True):
        set_node_number(node, number)


class SavedByNode(NamedTuple):
    """The dense tensors that one node of a graph has saved.

    Args:
        number: How many nodes the forward had made before this node.
        parameters: The parameters that the node has saved, whole or as views.
        statistics: BatchNorm's running statistics, if the node reads them.
        activations: The other saved tensors.
    """

    node: Any
    number: int
    parameters: list[Tensor]
    statistics: list[Tensor]
    activations: list[Tensor]

    @property
    def tensors(self) -> list[Tensor]:
        """The parameters, statistics and activations together."""
        return [*self.parameters, *self.statistics, *self.activations]


def saved_by_nodes(graph: Graph, first_node: int) -> list[SavedByNode]:
    """Return what each node has saved, in forward order. ``first_node`` is the forward's first sequence number."""
    found = []
    with without_dispatch_modes():  # which cannot pass on the Python numbers that a graph has saved
        for node in graph.nodes:
            if not (tensors := saved_tensors(node)):
                continue
            statistics = running_statistics(node)
            read = statistics if statistics and reads_running_statistics(node) else []
            entry = SavedByNode(node, node_number(node) - first_node, [], read, [])
            for tensor in tensors:
                base = base_of(tensor)
                owner = tensor if base is None else base
                if isinstance(owner, nn.Parameter):
                    entry.parameters.append(owner)
                elif has_own_storage(tensor) and not any(tensor is other for other in statistics):
                    entry.activations.append(tensor)
            found.append(entry)
    return sorted(found, key=lambda entry: entry.number)
