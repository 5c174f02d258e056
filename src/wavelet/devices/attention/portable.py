"""The algorithm of ``attention.cpp`` in plain torch, for machines without a compiler and for second derivatives.

It takes each sample's queries in blocks, with all heads at once, and scores a block only against the keys that some
query in it reads. Its backward consists of differentiable operators.

A ``problem`` holds the inputs of one attention call. ``problem.ranges.bounds`` gives the start and the end of the keys
that each query reads. If the tensors are packed without padding, ``problem.rows`` gives each token's row, or -1.
"""

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy
import torch
from torch import Tensor

from wavelet._utils._torch.tensors import safe_softmax
from wavelet.devices.attention.problem import Gradients, Output, Problem

BLOCK = 128
"""The number of queries in a block. With fewer, calling its twenty operators would take as long as computing them."""


class _Block(NamedTuple):
    """Some queries of one sample, and the keys that they read.

    Args:
        queries, keys: The block's indices into tensors of shape (samples, heads, tokens, features).
        query, key, value: The block's slices of the inputs. The query is scaled, and each head has a key and a value.
        weights: The attention weights after the softmax, of shape (heads, queries, keys).
        kept: The dropout mask, which is 1 for each attention weight that is kept. It is None without dropout.
    """

    queries: tuple[int, slice, slice]
    keys: tuple[int, slice, slice]
    query: Tensor
    key: Tensor
    value: Tensor
    weights: Tensor
    kept: Tensor | None

    def dropped(self, matrix: Tensor) -> Tensor:
        """Apply the dropout mask, without rescaling, to a tensor of the attention weights' shape."""
        return matrix if self.kept is None else matrix * self.kept


class PortableAttention:
    """Attention in plain torch operators, with the same interface as `NativeAttention`."""

    def forward(self, problem: Problem) -> Output:
        """Compute attention block by block, and keep no extra tensors for the backward."""
        if problem.rows is not None:
            return Output(_packed(self.forward(_unpacked_problem(problem)).values, problem.rows.queries))
        output = problem.empty_for_heads(problem.query, problem.value.size(3)).zero_()
        for block in _blocks(problem):
            output[block.queries] = block.dropped(block.weights) @ block.value * problem.dropout.gain
        return Output(output)

    def backward(
        self, problem: Problem, kept: Sequence[Tensor], output_gradient: Tensor, *, needs_mask: bool
    ) -> Gradients:
        """Return the gradients of the query, key and value. With ``needs_mask``, also the additive mask's."""
        if (rows := problem.rows) is not None:
            unpacked = _unpacked_problem(problem), kept, _unpacked(output_gradient, rows.queries)
            query, key, value, mask = self.backward(*unpacked, needs_mask=needs_mask)
            return Gradients(_packed(query, rows.queries), _packed(key, rows.keys), _packed(value, rows.keys), mask)
        samples_and_heads = problem.query.shape[:2]
        inputs = problem.query, problem.key, problem.value
        # Allocate from the output's gradient, to inherit the hidden batch dimension that ``vmap`` may have given it.
        query, key, value = (output_gradient.new_zeros(*samples_and_heads, *tensor.shape[2:]) for tensor in inputs)
        mask = output_gradient.new_zeros(problem.scores_shape) if needs_mask else None
        for block in _blocks(problem):
            grad_output = output_gradient[block.queries] * problem.dropout.gain
            grad_weights = block.dropped(grad_output @ block.value.mT)
            mean = (block.weights * grad_weights).sum(-1, keepdim=True)
            grad_scores = block.weights * (grad_weights - mean)
            query[block.queries] = grad_scores @ block.key * problem.scale
            key[block.keys].add_(grad_scores.mT @ block.query)
            value[block.keys].add_(block.dropped(block.weights).mT @ grad_output)
            if mask is not None:
                mask[block.queries][..., block.keys[-1]] = grad_scores
        return Gradients(query, key, value, mask)


def _unpacked_problem(problem: Problem) -> Problem:
    rows = problem.rows
    assert rows is not None
    key, value = _unpacked(problem.key, rows.keys), _unpacked(problem.value, rows.keys)
    return problem._replace(query=_unpacked(problem.query, rows.queries), key=key, value=value, rows=None)


def _unpacked(packed: Tensor, rows: Tensor) -> Tensor:
    """Convert packed rows to the padded layout. A token without a row gets the last row, but the ranges exclude it."""
    return packed[0][:, rows].transpose(0, 1)


def _packed(unpacked: Tensor, rows: Tensor) -> Tensor:
    return unpacked.transpose(0, 1)[:, rows >= 0][None]


def _blocks(problem: Problem) -> Iterator[_Block]:
    """Yield the blocks that read any key, each without the queries at its edges that read none."""
    num_samples, num_heads, num_queries, _ = problem.scores_shape
    heads_per_group = num_heads // problem.key.size(1)
    every_head = slice(None)
    bounds = numpy.broadcast_to(problem.ranges.bounds, (num_samples, problem.ranges.bounds.shape[1], num_queries, 2))
    tags = problem.dropout.tags(problem.scores_shape) if problem.dropout.rate else None

    for sample in range(num_samples):
        begins, ends = bounds[sample, ..., 0], bounds[sample, ..., 1]
        reads_keys = begins < ends
        for start in range(0, num_queries, BLOCK):
            reading = start + numpy.flatnonzero(reads_keys[:, start : start + BLOCK].any(0))
            if not len(reading):
                continue
            rows = slice(int(reading[0]), int(reading[-1]) + 1)
            columns = slice(int(begins[:, rows][reads_keys[:, rows]].min()), int(ends[:, rows].max()))
            queries, keys = (sample, every_head, rows), (sample, every_head, columns)
            query = problem.query[queries] * problem.scale
            key, value = problem.key[keys], problem.value[keys]
            if heads_per_group > 1:
                key, value = key.repeat_interleave(heads_per_group, 0), value.repeat_interleave(heads_per_group, 0)

            positions = numpy.arange(columns.start, columns.stop)
            is_outside = (positions < begins[:, rows, None]) | (positions >= ends[:, rows, None])
            scores = _with_mask(query @ key.mT, problem, (*queries, columns))
            if is_outside.any():
                scores = scores.masked_fill(torch.from_numpy(is_outside), -math.inf)
            kept = None
            if tags is not None:  # the CPU multiplies by bytes faster than by booleans
                kept = torch.from_numpy(problem.dropout.kept(tags[0][queries], tags[1][keys])).view(torch.uint8)
            yield _Block(queries, keys, query, key, value, safe_softmax(scores), kept)


def _with_mask(scores: Tensor, problem: Problem, index: tuple[int, slice, slice, slice]) -> Tensor:
    """Apply the problem's mask to the scores at this index."""
    if problem.mask is None:
        return scores
    mask = problem.mask.expand(problem.scores_shape)[index]
    return scores.masked_fill(~mask, -math.inf) if mask.dtype == torch.bool else scores + mask
