"""Computes the output layer and its cross-entropy in chunks of tokens, so that the logits never exist all at once.

1. Only torch's own operators are used. A custom autograd function would keep the backward on one wave, and would hide
   the loss's divisor from the verification.
2. A chunk yields only the log-probability of each label. One ``nll_loss`` over all chunks applies the reduction.
3. Under a frozen head, a chunk keeps nothing as wide as the vocabulary for the backward.

For example, 1,200 labelled tokens have features of shape (1200, 64), and the head has 32,000 classes. On a CPU the
logits are made as (512, 32000), (512, 32000) and (176, 32000), and ``nll_loss`` gets (1200, 1).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet.optimizations.kernels.products import FastProducts
from wavelet.optimizations.kernels.registry import multiply
from wavelet.optimizations.ledger import CHUNKS
from wavelet.optimizations.skipping.row_counts import on_rounded_rows
from wavelet.optimizations.skipping.rows import PendingRows, TokenRows, down_to_linear
from wavelet.waves.weight_gradients import continues_product

MIN_CLASSES = 8192
"""The classes from which a head is chunked. Smaller logits save too little memory for the further operators."""
CHUNK = 512
"""The tokens of a chunk. Smaller chunks take less memory, but each one reads the head's weights again."""
CHUNK_ON_GPU = 2048
"""A GPU takes about as long to add up a chunk's weight gradient as to compute it for 500 tokens."""
MIN_TERMS = 8192
"""A shorter sum over the vocabulary stays well within the checks' tolerance, however it is added."""
MIN_ROWS = 32
"""The rows to which `with_enough_rows` pads a product. They are enough for eight threads, and for the fast product,
whose order of adding does not depend on the rows."""


def chunked_cross_entropy(scores: TokenRows, wanted: Tensor, targets: Tensor, options: Any, *, always: bool) -> Any:
    """Return the cross-entropy of some rows, or None if it is not worth chunks or they cannot express it.

    Args:
        scores: The logits, with a row for each real token. They are not computed yet, and hold the deferred output
            layer and any operators after it, which can be run on any rows.
        options: The keyword arguments of ``cross_entropy``.
        always: Whether to take this path even for a single chunk, so that fewer tokens never take more memory.
        wanted, targets: The indexes of the packed rows that have a label, and their labels.
    """
    ledger = scores.ledger
    steps = down_to_linear(scores)
    if not steps or not _needs_only_labels(options):
        return None
    if CHUNKS not in ledger.parts or scores.row_type.shape[1] < MIN_CLASSES:
        return None
    size = _chunk_size(wanted, is_trial=ledger.is_trial)
    has_several_chunks = len(wanted) > size
    if not len(wanted) or not (always or has_several_chunks):
        return None
    ledger.used.add(CHUNKS)

    head = steps[0]
    inputs = head.operands[0].get(wanted)
    weight = _weight_for_early_gradient(steps, inputs)
    log_probabilities: list[Tensor] = []
    chunks = zip(wanted.split(size), inputs.split(size), targets[:, None].split(size), strict=True)
    for rows, features, labels in chunks:
        if weight is not None:
            log_probabilities.append(_with_early_gradient(head, rows, features, labels, weight))
        else:
            log_probabilities.append(_with_autograd(steps, rows, features, labels, is_first=not log_probabilities))
    # Each token has one column left, which is its label's, so all targets are 0.
    return F.nll_loss(torch.cat(log_probabilities), torch.zeros_like(targets), reduction=options["reduction"])


def _needs_only_labels(options: Any) -> bool:
    """Whether the loss follows from the log-probabilities of the labels and from ``reduction`` alone."""
    return options["weight"] is None and not options["label_smoothing"] and options["size_average"] is None


def _chunk_size(wanted: Tensor, *, is_trial: bool) -> int:
    size = CHUNK if wanted.is_cpu else CHUNK_ON_GPU
    return min(size, (len(wanted) + 1) // 2) if is_trial else size  # a trial has few tokens, and must see two chunks


def _weight_for_early_gradient(steps: Sequence[PendingRows], inputs: Tensor) -> Tensor | None:
    """Return the weight of a frozen head if `_with_early_gradient` is right for it, and otherwise None."""
    head = steps[0]
    weight = head.frozen_weight
    if weight is None or not inputs.requires_grad:
        return None
    if len(steps) > 1:  # the formula leaves out operators between the head and the loss, such as a cap on the scores
        return None
    is_uncast = weight.dtype == head.row_type.dtype == inputs.dtype
    return weight if is_uncast else None


def _with_autograd(
    steps: Sequence[PendingRows], rows: Tensor, inputs: Tensor, labels: Tensor, *, is_first: bool
) -> Tensor:
    """Return the labels' log-probabilities for one chunk, by running the head and the operators after it."""
    logits = steps[0].run(rows, inputs)
    if not is_first:
        continues_product(logits)
    for step in steps[1:]:
        logits = step.run(rows, logits)
    return logits.log_softmax(1, dtype=_softmax_dtype(logits)).gather(1, labels)


def _softmax_dtype(logits: Tensor) -> torch.dtype:
    """Autocast runs a cross-entropy of 16-bit logits in float32, so the chunks do too."""
    is_cast = torch.is_autocast_enabled(logits.device.type) and logits.element_size() == 2
    return torch.float32 if is_cast else logits.dtype


def _with_early_gradient(head: PendingRows, rows: Tensor, inputs: Tensor, labels: Tensor, weight: Tensor) -> Tensor:
    """Return the labels' log-probabilities under a frozen head. Each token's gradient is computed now, and kept."""
    log_probabilities = head.run(rows, inputs.detach()).log_softmax(1)
    label_log_probabilities = log_probabilities.gather(1, labels)
    # The gradient by the logits is one_hot - p, built in place. expm1 keeps 1 - p accurate where p is close to 1.
    logit_gradients = log_probabilities.exp_().neg_().scatter_(1, labels, -label_log_probabilities.expm1())

    def through_head(left: Tensor) -> Tensor:
        product = FastProducts.multiply_gradient(head.ledger, left, weight)
        if product is None:
            product = multiply(head.ledger, torch.matmul, (left, weight), {})
        return product

    on_any_rows = partial(on_rounded_rows, head.ledger, through_head, weight.t())  # the product's shape is a new one
    with head.ledger.not_counting():  # this work belongs to the backward
        gradients = with_enough_rows(on_any_rows, logit_gradients, len(weight))
    # The second term is zero, but gives the inputs those gradients in the backward.
    return label_log_probabilities + ((inputs - inputs.detach()) * gradients).sum(1, keepdim=True)


def has_too_few_rows(rows: Tensor, num_terms: int) -> bool:
    """Whether a product needs `MIN_ROWS` to be accurate, given the length of the sums in it or in its backward.

    With fewer than four rows for each thread, MKL adds the terms of a product one after the other, and loses the small
    ones. Over 49,152 classes its relative error is then 8e-5 in place of 4e-7. More rows cost little, since such a
    product spends its time reading the weight.
    """
    return num_terms >= MIN_TERMS and rows.is_cpu and 0 < len(rows) < MIN_ROWS


def with_enough_rows(product: Callable[[Tensor], Tensor], rows: Tensor, num_terms: int) -> Tensor:
    """Return ``product(rows)``, for which the last row is repeated if the product `has_too_few_rows`."""
    if not has_too_few_rows(rows, num_terms):
        return product(rows)
    numbers = torch.arange(MIN_ROWS, device="cpu")
    repeated = rows.index_select(0, numbers.clamp(max=len(rows) - 1))
    return product(repeated).index_select(0, numbers[: len(rows)])
