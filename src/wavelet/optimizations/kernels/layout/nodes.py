"""Keeps channels-last gradients inside the part of the autograd graph that safe operators have made.

A *safe* operator is one that gives the same values in any memory layout. A node that such an operator has made for
Wavelet's channels-last activations is *private*, and passes gradients on in any layout. Where a gradient goes to any
other node, or where a hook of the user's can see it, it gets the usual strides first.
"""

from __future__ import annotations

import math
from collections.abc import Container
from functools import partial
from typing import Any

from torch import Tensor

from wavelet._utils._torch.autograd import has_gradient_hooks, next_node_number, node_number
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices.convolutional.strides import has_usual_order, with_usual_strides
from wavelet.model.graph import Graph

Gradients = tuple[Tensor | None, ...]


class PrivateNodes:
    """Knows the private nodes of one forward by their sequence numbers, and so keeps none of them alive."""

    def __init__(self) -> None:
        self._numbers: set[int] = set()
        self._hooked: set[int] = set()
        # For the node of each result, the number of the first node that can have got it with the usual strides.
        self._restored_at: dict[int, float] = {}

    def __contains__(self, node: Any) -> bool:
        return node_number(node) in self._numbers

    def add(self, first_number: int, result: Tensor) -> int | None:
        """Note the nodes of a safe operator that has just returned. Return the number of the result's node, if any."""
        self._numbers.update(range(first_number, next_node_number()))
        node = result.grad_fn
        if node is None:
            return None
        number = node_number(node)
        self._restored_at[number] = math.inf
        return number

    def note_restored(self, number: int, first_reader: int) -> None:
        """Note that the nodes from ``first_reader`` on get the results of a node with the usual strides."""
        self._restored_at[number] = first_reader

    def note_hook(self, tensor: Tensor, *, is_on_node: bool) -> None:
        """Prepare for a hook on a tensor. With ``is_on_node``, it also sees the gradients that the node passes on."""
        node = tensor.grad_fn
        if node is None or node not in self:
            return
        self._hooked.add(node_number(node))
        if is_on_node:
            node.register_hook(partial(_restore_gradients, range(len(node.next_functions))))

    def unseen_reader(self, graph: Graph) -> str:
        """Name a node whose forward got a private tensor unseen by the function mode; empty if there is none."""
        for node in graph.nodes:
            number = node_number(node)
            if number in self._numbers:
                continue
            for below, _ in node.next_functions:
                if below is not None and number < self._restored_at.get(node_number(below), 0):
                    return str(node.name())
        return ""

    def enclose(self, graph: Graph) -> None:
        """Make the gradients that leave the private part of a graph get the usual strides."""
        for node in filter(self.__contains__, graph.nodes):
            edges = enumerate(node.next_functions)
            if leaving := [position for position, (below, _) in edges if self._needs_usual_strides(below, graph)]:
                node.register_hook(partial(_restore_gradients, leaving))

    def _needs_usual_strides(self, node: Any, graph: Graph) -> bool:
        if node is None:
            return False
        if node in graph.leaves:  # ``.grad`` gets the strides of its parameter in any case
            return has_gradient_hooks(graph.leaves[node])
        number = node_number(node)
        return number not in self._numbers or number in self._hooked


def _restore_gradients(positions: Container[int], passed_on: Gradients, _received: Gradients) -> Gradients:
    restored = list(passed_on)
    for position, gradient in enumerate(passed_on):
        if position not in positions or gradient is None:
            continue
        if is_plain_memory(gradient) and not has_usual_order(gradient):
            restored[position] = with_usual_strides(gradient)
    return tuple(restored)
