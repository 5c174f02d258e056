"""Reading which tensors a backward will read, and how much memory it holds at each of its nodes."""

from __future__ import annotations

from typing import Any, NamedTuple

from torch import Tensor, nn

from wavelet._utils._torch.autograd import node_number, reads_running_statistics, running_statistics, saved_tensors
from wavelet._utils._torch.tensors import base_of, without_dispatch_modes
from wavelet.waves.graph import Graph
from wavelet.waves.operator_observer import has_own_storage


class SavedByNode(NamedTuple):
    """The dense tensors that one node of a graph has saved.

    Args:
        node: of the autograd graph.
        number: how many nodes its forward had made before it.
        parameters: those among them, of which the node may hold views.
        statistics: those of BatchNorm, if the node reads them.
        activations: all others.
    """

    node: Any
    number: int
    parameters: list[Tensor]
    statistics: list[Tensor]
    activations: list[Tensor]

    @property
    def tensors(self) -> list[Tensor]:
        """All of them."""
        return [*self.parameters, *self.statistics, *self.activations]


def saved_by_nodes(graph: Graph, first_node: int) -> list[SavedByNode]:
    """Return what the nodes have saved, in the order of a forward that began with the node of this number."""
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
