"""Decides whether an operator treats the tokens of a shared prefix alike in every sample.

Equal activations are not enough to compute a prefix once. A stop-gradient for some samples, or a term for each sample
that is zero for now, leaves the values equal and the gradients not. So a result shares its prefixes only if:

1. It still has all tokens in their order, with the samples first.
2. Each operand shares the same prefixes, has no entry for each sample, or is known to be equal at the shared tokens.

For example, take activations of shape (4, 10, 16) whose samples share 6 tokens. Adding a bias of shape (16,) keeps the
prefix shared, and so does a mask of shape (4, 10, 1) that is equal at those tokens. Adding a trained (4, 1, 16), or
slicing out two samples, does not. After such an operator nothing more is shared.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from wavelet.batch.layouts import Layout
from wavelet.optimizations.skipping.lineage import Descent


def treats_alike(descent: Descent, operands: Iterable[tuple[Tensor, Layout | None]], result: Any) -> bool:
    """Whether an operator's result is still one function of each prefix, given the layouts of its operands.

    Args:
        descent: The result's tokens. Its layout says which of them repeat a prefix, and its placement says where the
            result has the samples and the positions.
        operands: Each tensor argument with the layout of the tokens that it was computed from, or with None.
    """
    layout, placement = descent
    if isinstance(result, Tensor):
        has_samples_first = placement is not None and placement.sample_stride * layout.grid[0] == result.numel()
        if not has_samples_first or not _may_have_samples(layout, result):
            return False
    return all(_is_alike(layout, operand, operand_layout) for operand, operand_layout in operands)


def _may_have_samples(layout: Layout, tensor: Tensor) -> bool:
    """Whether the first dimension may be the samples, also if it is merged with their tokens or heads."""
    return tensor.dim() > 0 and len(tensor) % layout.grid[0] == 0


def _is_alike(layout: Layout, operand: Tensor, operand_layout: Layout | None) -> bool:
    """Whether an operand has the same values, and gets the same treatment in the backward, in each copy of a prefix."""
    if operand_layout is layout:
        return True
    if operand_layout is layout.unshared:  # an earlier operator has told its samples apart
        return False
    if isinstance(operand, nn.Parameter) and operand.dim() < 2:  # a bias or a scale, whatever its length
        return True
    if not _may_have_samples(layout, operand):
        return True
    if type(operand) is not Tensor or operand.layout != torch.strided:  # its entries cannot be compared
        return False
    if not operand.requires_grad:
        return _has_same_entries(layout, operand)
    # Equal values are not enough for a trained operand. They must come from the same weights.
    is_broadcast = operand.stride(0) == 0
    if is_broadcast:
        return True
    if operand_layout is None or operand_layout.ids is None:
        return False
    is_embedding = type(operand.grad_fn).__name__ == "EmbeddingBackward0"
    return is_embedding and _has_same_entries(layout, operand_layout.ids)


def _has_same_entries(layout: Layout, constant: Tensor) -> bool:
    """Whether a tensor without a gradient is equal for the tokens that share a prefix."""
    if len(constant) == layout.size:  # it has an entry for each flat position
        return torch.equal(constant[layout.shared], constant[layout.sources])
    num_samples, length = layout.grid
    constant = constant.unflatten(0, (num_samples, -1))
    shared_samples = layout.shared // length
    source_samples = layout.sources // length
    if length in constant.shape[2:]:
        # A dimension is as long as the sequence, as a mask's queries are. Only the shared tokens must be equal.
        sequence_dim = 2 + constant.shape[2:].index(length)
        constant = constant.movedim(sequence_dim, 1)
        positions = layout.shared % length
        return torch.equal(constant[shared_samples, positions], constant[source_samples, positions])
    pairs = torch.stack([shared_samples, source_samples]).unique(dim=1)
    return torch.equal(constant[pairs[0]], constant[pairs[1]])
