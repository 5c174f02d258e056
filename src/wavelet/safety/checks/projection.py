"""Compresses gradients by random projection, and compares the compressed gradients.

1. A vector or a small matrix is kept whole. Each row of a larger gradient is multiplied by one fixed random vector.
2. That is linear, so the projections of microbatches add up exactly as their gradients do.
3. Errors are measured overall and for each parameter, since a small parameter would vanish in the overall norm.

For example, a gradient of shape (3072, 768) is kept as 3,072 numbers, so that the check can hold the gradients of the
whole batch and of all microbatches at once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import cache
from typing import Any

import numpy
import torch
from torch import Tensor, nn

from wavelet._utils._torch.autograd import has_gradient_hooks
from wavelet._utils._torch.modules import own_parameter
from wavelet._utils.blame import delegate
from wavelet.decisions.refusal import Code, Refused
from wavelet.model.graph import Graph

Projection = dict[int, Tensor]
"""A projected gradient for each trained tensor, by the tensor's id."""

_KEPT_WHOLE = 4096
"""The most elements of a gradient that is not projected, as that would save little memory."""
_PER_PARAMETER = 10
"""One parameter may differ by so many times the tolerance, since its gradient may be what is left of larger terms."""
_OF_WHOLE = 1e-3
"""A gradient that is only rounding, such as that of the bias of attention's keys, is measured against this part of the
whole gradient's norm."""
_OF_WHOLE_FOR_CHANNELS = 0.1
"""Replaces `_OF_WHOLE` for a parameter with one number per channel, if the image kernels have run. A later BatchNorm
can cancel such a scale or shift. Its gradient is then the rounding error of a sum over all pixels, which the kernels
add in another order, and has reached 2e-7 of the whole. This allows 5e-6, for larger images."""
_WEIGHT_TO_BIAS = 10
"""A bias's gradient may be only rounding too. It is measured against at least its weight's gradient divided by this."""
_NEARLY_ZERO = 1e-300
"""Stands in for the norm when all gradients are zero."""


def projector(model: nn.Module, graph: Graph) -> Callable[..., Projection]:
    """Return a function like ``torch.autograd.backward`` that returns a `Projection` and leaves ``.grad`` unchanged.

    Raises:
        Refused: The backward cannot be split.
    """
    leaves = {id(leaf): leaf for leaf in (*model.parameters(), *graph.leaves.values()) if leaf.requires_grad}
    # A hook that is not linear, such as one that clips, gives another sum when it sees each microbatch alone.
    if any(map(has_gradient_hooks, leaves.values())):
        raise Refused(Code.HOOK, "a trained tensor has a gradient hook, which expects the whole gradient")
    has_ddp = any(isinstance(module, nn.parallel.DistributedDataParallel) for module in model.modules())
    # Under DDP the check uses ``torch.autograd.grad``, which reentrant checkpointing does not support.
    if has_ddp and any(kind.__name__ == "CheckpointFunctionBackward" for kind in graph.kinds):
        raise Refused(Code.RECOMPUTES, "under DDP, microbatches need activation checkpointing with use_reentrant=False")

    def project(start: Any, gradient: Any = None, *, retain_graph: bool = False) -> Projection:
        projection: Projection = {}

        def take(leaf: Tensor) -> None:
            """Project a gradient as soon as it arrives and free it, so that they never all exist at once."""
            leaf_gradient = leaf.grad
            leaf.grad = None
            if leaf_gradient is not None:
                projection[id(leaf)] = projection.get(id(leaf), 0) + projected(leaf_gradient)

        if has_ddp:  # DDP's own hooks see every accumulation, and other ranks may not be checking
            inputs = list(leaves.values())
            gradients = delegate(torch.autograd.grad, start, inputs, gradient, retain_graph, allow_unused=True)
            return {
                leaf_id: projected(leaf_gradient)
                for leaf_id, leaf_gradient in zip(leaves, gradients, strict=True)
                if leaf_gradient is not None
            }
        with ExitStack() as stack:
            for leaf in leaves.values():
                stack.callback(setattr, leaf, "grad", leaf.grad)
                leaf.grad = None
                stack.enter_context(leaf.register_post_accumulate_grad_hook(take))
            delegate(torch.autograd.backward, start, gradient, retain_graph)
        return projection

    return project


def norm_of(projection: Projection) -> float:
    """Estimate the norm of the gradient."""
    return float(torch.cat(list(projection.values())).norm()) if projection else 0.0


class Comparison:
    """Compares the gradient of some samples with weighted sums of their parts' gradients.

    Args:
        whole: The reference gradient, of all samples together.
        parts: The gradients whose weighted sum should equal the reference.
        least: The smallest norm that differences are measured against.
        has_image_kernels: Whether the parts have used the image kernels, which an audit also compares call by call.
    """

    def __init__(
        self,
        model: nn.Module,
        whole: Projection,
        parts: Sequence[Projection],
        least: float,
        *,
        has_image_kernels: bool = False,
    ) -> None:
        # A parameter that one backward has not reached counts as zero there.
        zeros = {
            leaf_id: torch.zeros_like(values)
            for projection in (whole, *parts)
            for leaf_id, values in projection.items()
        }

        def concatenated(projection: Projection) -> Any:
            return torch.cat(list((zeros | projection).values())).numpy()

        self._leaf_ids = list(zeros)
        self._least = least
        self._weight_indexes = _weight_indexes(model, self._leaf_ids)
        per_channel = _per_channel_parameters(model) if has_image_kernels else set()
        self._floors = numpy.array([_OF_WHOLE_FOR_CHANNELS if key in per_channel else _OF_WHOLE for key in zeros])
        self._starts = numpy.cumsum([0, *map(len, zeros.values())])[:-1]  # of each parameter, once concatenated
        self._whole = concatenated(whole)
        self._parts = [concatenated(part) for part in parts]

    def errors(self, shares: Sequence[float]) -> tuple[float, float, int]:
        """Return the overall relative error, the worst parameter's error on the same scale, and that parameter's id.

        ``shares`` holds the weight of each part in the sum.
        """
        weighted_parts = [share * part for share, part in zip(shares, self._parts, strict=True) if share]
        vectors = [sum(weighted_parts) - self._whole, self._whole, *weighted_parts]
        # The squared norms, with shape (vectors, parameters). Row 0 is the error, and the others are gradients.
        squares = numpy.add.reduceat(numpy.square(vectors), self._starts, 1)

        # Parts may cancel each other. Rounding then follows their size, and not that of the whole gradient.
        error, *gradient_norms = numpy.sqrt(squares.sum(1))
        scale = max(self._least, *gradient_norms, _NEARLY_ZERO)

        parameter_norms = numpy.sqrt(squares[1:].max(0))
        parameter_norms = numpy.maximum(parameter_norms, parameter_norms[self._weight_indexes] / _WEIGHT_TO_BIAS)
        parameter_errors = numpy.sqrt(squares[0]) / (_PER_PARAMETER * parameter_norms + self._floors * scale)
        worst_id = self._leaf_ids[int(parameter_errors.argmax())]
        return float(error / scale), float(parameter_errors.max()), worst_id


def _per_channel_parameters(model: nn.Module) -> set[int]:
    """Return the ids of the parameters with at most one dimension longer than 1, such as a normalization's scale."""
    return {id(parameter) for parameter in model.parameters() if parameter.numel() == max(parameter.shape, default=1)}


def _weight_indexes(model: nn.Module, leaf_ids: Sequence[int]) -> Any:
    """Return for each bias among ``leaf_ids`` the index of its layer's weight, and for other tensors their own."""
    index_of = {leaf_id: index for index, leaf_id in enumerate(leaf_ids)}
    weight_indexes = numpy.arange(len(index_of))
    for module in model.modules():
        bias_id = id(own_parameter(module, "bias"))
        weight_id = id(own_parameter(module, "weight"))
        if bias_id in index_of and weight_id in index_of:
            weight_indexes[index_of[bias_id]] = index_of[weight_id]
    return weight_indexes


def projected(gradient: Tensor) -> Tensor:
    """Multiply each row by one random vector, which keeps the norm in expectation."""
    gradient = gradient.to_dense()
    if gradient.is_complex():
        gradient = torch.view_as_real(gradient.resolve_conj())
    if gradient.dim() > 1 and gradient.numel() > _KEPT_WHOLE:
        row_size = gradient.shape[1:].numel()
        gradient = gradient.flatten(1) @ torch.from_numpy(_direction(row_size)).to(gradient)
    if not gradient.numel():  # `Comparison` needs at least one number for each parameter
        return torch.zeros(1, dtype=torch.double, device="cpu")
    return gradient.flatten().cpu().double()


@cache
def _direction(size: int) -> Any:
    """Return the random vector for rows of this size. It has its own generator, so the user's is left alone."""
    return numpy.random.default_rng(size).standard_normal(size)
