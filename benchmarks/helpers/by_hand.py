"""What a user can do against padding without Wavelet. Each way turns a batch into parts with the same gradient."""

from __future__ import annotations

import torch
import transformers
from torch import Tensor

from wavelet.jobs.tokens import IGNORED

Batch = dict[str, Tensor]
Parts = list[tuple[Batch, float]]
"""Each with its share of the loss."""


def whole(batch: Batch) -> Parts:
    return [(batch, 1.0)]


def sorted_parts(batch: Batch, count: int, *, is_causal: bool = False, has_pairs: bool = False) -> Parts:
    """Sort the samples by length, and trim each part. A pair has one row in each half of the batch."""
    lengths = batch["attention_mask"].sum(1)
    rows_of_samples = torch.arange(len(lengths)).view(2 if has_pairs else 1, -1)
    parts = []
    for samples in lengths[rows_of_samples].amax(0).argsort().chunk(count):
        rows = rows_of_samples[:, samples].flatten()
        width = int(lengths[rows].max())
        part = {name: field[rows, :width] if field.dim() > 1 else field[rows] for name, field in batch.items()}
        targets = part["labels"][:, 1:] if is_causal else part["labels"]
        parts.append((part, len(samples) if has_pairs else int((targets != IGNORED).sum())))
    total = sum(weight for _, weight in parts)
    return [(part, weight / total) for part, weight in parts if weight]


def flattened(batch: Batch) -> Parts:
    """Join the texts of a causal language model into one row, whose position ids keep them apart."""
    samples = [
        {name: batch[name][row, is_real].tolist() for name in ("input_ids", "labels")}
        for row, is_real in enumerate(batch["attention_mask"].bool())
    ]
    return whole(transformers.DataCollatorWithFlattening()(samples))
