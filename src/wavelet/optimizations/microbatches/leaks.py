"""Detects a loss that reads padding, and that trimming would therefore change, by the gradient at the padding.

That shows even where the values do not yet, as with a KL term that starts at zero and is summed over all positions.

1. The gradient is read where tokens enter the graph, since every use of a token leads back there.
2. Those nodes are recognized by their shape. A side whose shape is ambiguous is not watched.
3. Any finite gradient other than zero at a padded position is a leak.

For example, ids of shape (4, 16) give embeddings of shape (4, 16, 64). If the first row has 10 real tokens, then the
embeddings' gradient must be zero at ``[0, 10:]``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from wavelet._utils._torch.autograd import shape_of
from wavelet.batch.padding import Side
from wavelet.batch.rows import fields_of
from wavelet.devices.host import send
from wavelet.model.graph import Graph

READS_PADDING = "the loss depends on the padding"
_VIEWS = ("ViewBackward0", "UnsafeViewBackward0")
_PRODUCTS = ("AddmmBackward0", "MmBackward0", "FastProductBackward")


class Leaks:
    """Watches the padding that is left in microbatches, where their tokens enter the graph."""

    def __init__(self) -> None:
        self._magnitudes: list[Tensor] = []  # the gradient's magnitude at padding, per watched node that has run

    def watch(self, graph: Graph, batch: Any, sides: Sequence[Side]) -> None:
        """Prepare for the backward of ``graph``, which was computed from ``batch``.

        ``sides`` are the groups of the batch's tensors that are padded together, and say where the padding is.
        """
        fields = fields_of(batch)
        for side in sides:
            padding = side.padding(fields)
            if padding.any() and not _has_ambiguous_shape(padding, side, fields):
                for node in _entry_nodes(graph, tuple(padding.shape)):
                    node.register_prehook(partial(self._record, padding))

    def any(self) -> Tensor:
        """Return whether a finished backward has given padding a nonzero gradient. Non-finite ones do not count."""
        total = torch.stack(self._magnitudes).sum() if self._magnitudes else torch.zeros((), device="cpu")
        return (total > 0) & total.isfinite()

    def _record(self, padding: Tensor, gradients: tuple[Tensor | None, ...]) -> None:
        """Note how much gradient a node gets at padding. It stays a tensor, so that nothing waits for a GPU."""
        gradient = gradients[0]
        if gradient is not None:
            # One expression, so that the backward holds no temporary longer than it must.
            self._magnitudes.append((gradient.detach().abs().amax(2).float() * send(padding, gradient.device)).sum())


def _has_ambiguous_shape(padding: Tensor, side: Side, fields: Mapping[str, Tensor]) -> bool:
    """Whether a tensor of the side's shape might hold other tokens, whose gradient would be taken for a leak."""
    num_rows, width = padding.shape
    if width == num_rows:  # it may be transposed
        return True
    other_widths = [field.size(1) for name, field in fields.items() if name not in side.fills and field.dim() > 1]
    # Shifting a decoder's tokens takes one column away.
    return width in other_widths or width + 1 in other_widths


def _entry_nodes(graph: Graph, token_shape: tuple[int, ...]) -> list[Any]:
    """Return the nodes at which tokens of shape (rows, width) enter the graph.

    These are the embeddings, or else the inputs that require a gradient, or else the first trained layers.
    """

    def with_token_shape(nodes: Iterable[Any]) -> list[Any]:
        return [node for node in nodes if shape_of(node)[:-1] == token_shape]

    embedding_types = {kind for kind in graph.kinds if kind.__name__ == "EmbeddingBackward0"}
    if embeddings := with_token_shape(node for node in graph.nodes if type(node) in embedding_types):
        return embeddings
    if inputs := with_token_shape(node for node, leaf in graph.leaves.items() if not isinstance(leaf, nn.Parameter)):
        return inputs
    return with_token_shape(filter(_is_first_layer, graph.nodes))


def _is_first_layer(node: Any) -> bool:
    """Whether a node is the output of a linear layer whose input has no gradient.

    A linear layer multiplies the flattened tokens, and then views the product in their shape.
    """
    if type(node).__name__ not in _VIEWS:
        return False
    product = node.next_functions[0][0]
    if type(product).__name__ not in _PRODUCTS:
        return False
    input_node, _ = product.next_functions[-2]  # the last operand is the weight
    return input_node is None
