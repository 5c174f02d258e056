"""Follows tokens into a mixture of experts, so that the experts skip the padding too.

1. ``hidden[index]`` on flattened tokens gives its result a layout of its own, which knows the rows that are padding.
2. An expert's linear layers skip by that layout, like any other layer. A grouped product runs on the packed rows, with
   new offsets.
3. That layout ends at the first operator that may move rows, whose result descends from the original tokens again.

For example, of the tokens 0 to 3 the last is padding. Two experts get the rows [0, 3, 1, 2, 3] with the offsets [2, 5].
They compute the rows [0, 1, 2] with the offsets [1, 3].
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet.batch.layouts import Layout
from wavelet.decisions.refusal import Code, Feature, Scope, Unsuitable
from wavelet.model.graph import Graph
from wavelet.model.module_tree import ModuleTree
from wavelet.optimizations.skipping.arguments import index_of_tokens
from wavelet.optimizations.skipping.rows import ComputedRows, TokenRows

_LOWEST_PRIORITY = False, -1
"""Where the experts' results are added to the original tokens, the layout of the original tokens wins."""
_COMBINE_RESULTS = "IndexAdd", "IndexPut", "IndexCopy", "Scatter"
"""The name prefixes of the nodes that put the experts' results back among the tokens."""


class ExpertUnreached(Unsuitable):
    """No real token reaches an expert.

    The plain loop may route padding to it, and give it a zero ``.grad``, not None.
    """

    features = Feature.TOKENS, Feature.TRIM


class RoutedLayout(Layout):
    """The tokens at some flat positions of another layout, which is its ``origin``."""

    def __init__(self, origin: Layout, positions: Tensor) -> None:
        super().__init__(origin.real[positions][None], 0, priority=_LOWEST_PRIORITY, name=origin.name)
        self.origin = origin.unshared or origin


def require_reached_experts(tree: ModuleTree, graph: Graph, leaf_ids: Collection[int]) -> None:
    """Raise `ExpertUnreached` if a list of modules gets routed tokens, and a trained member is not in ``leaf_ids``.

    A list whose results are not put back by their indexes gets all tokens, as the layers under LayerDrop do.
    """
    combining = {kind for kind in graph.kinds if kind.__name__.startswith(_COMBINE_RESULTS)}
    if not combining:
        return
    for experts in tree.of_kind((nn.ModuleList, nn.ModuleDict)):
        if len(experts) < 2:  # as are the adapters of each layer under LoRA
            continue
        trained = {name: _trained_ids(expert) for name, expert in experts.named_children()}
        unreached = [name for name, ids in trained.items() if ids and ids.isdisjoint(leaf_ids)]
        if not unreached:
            continue
        routed = set(map(id, graph.leaves_below(node for node in graph.nodes if type(node) in combining)))
        if any(ids & routed for ids in trained.values()):
            text = (
                f"no real token reaches '{tree.paths[id(experts)]}.{unreached[0]}', to which the padding may be routed"
            )
            raise ExpertUnreached(Code.READS_PADDING, text, scope=Scope.THIS_BATCH)


def _trained_ids(module: nn.Module) -> set[int]:
    """Return the ids of a module's trained parameters, except for embeddings.

    Tokens are not routed to embeddings, and a list of them, as for positional biases, may have an unused member.
    """
    layers = (layer for layer in module.modules() if not isinstance(layer, nn.Embedding))
    return {id(weight) for layer in layers for weight in layer.parameters(recurse=False) if weight.requires_grad}


def rows_taken(values: Tensor, index: tuple[Any, ...], layout: Layout) -> Tensor | None:
    """Return the flat positions that ``values[index]`` lists, if it takes whole rows of the flattened tokens."""
    if isinstance(layout, RoutedLayout) or values.shape[:-1] != (layout.size,):
        return None
    token_index = index_of_tokens(index, values.dim())
    positions = token_index[0] if token_index else None
    is_list = type(positions) is Tensor and positions.dim() == 1 and positions.dtype == torch.int64
    return positions if is_list else None


def routed_layout(layout: Layout, positions: Tensor) -> RoutedLayout | None:
    """Return the layout of the tokens at these flat positions, if only some of them are padding."""
    real = layout.real[positions]
    return RoutedLayout(layout, positions) if real.any() and not real.all() else None


def is_grouped_by_rows(args: Any, kwargs: dict[str, Any]) -> bool:
    """Whether a grouped product multiplies each run of a matrix's rows with one expert's weight, and adds nothing."""
    given = {name for name, value in kwargs.items() if value is not None}
    return len(args) == 2 and (args[0].dim(), args[1].dim()) == (2, 3) and given - {"out_dtype"} == {"offs"}


def grouped_product(func: Any, rows: TokenRows, weights: Tensor, options: dict[str, Any]) -> TokenRows:
    """Compute a grouped product that `is_grouped_by_rows`, for the real tokens only."""
    num_real_before = F.pad(rows.layout.real.cumsum(0), (1, 0))
    offsets = num_real_before[options["offs"]].to(options["offs"].dtype)
    outputs = func(rows.get(None), weights, **{**options, "offs": offsets})
    return ComputedRows.of_layer(rows.ledger, rows.layout, outputs, weights.shape[1:].numel())
