"""What a user can do against padding without Wavelet. Each way turns a batch into parts with the same gradient."""

from __future__ import annotations

import torch
import transformers
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet.jobs.tokens import IGNORED

Batch = dict[str, Tensor]
Parts = list[tuple[Batch, float]]
"""Each with its share of the loss."""
_SCALE = 20.0
"""Of the similarities, as in the contrastive jobs' own loss."""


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


def contrastive_loss_in_parts(model: nn.Module, batch: Batch, count: int) -> Tensor:
    """Sort the texts of both sides by length, encode trimmed parts, and compute the loss on the joined embeddings."""
    sides = "anchor", "positive"
    width = max(batch[f"{side}_input_ids"].size(1) for side in sides)

    def joined(name: str) -> Tensor:
        fields = [batch[f"{side}_{name}"] for side in sides]
        return torch.cat([F.pad(field, (0, width - field.size(1))) for field in fields])

    ids, mask = joined("input_ids"), joined("attention_mask")
    order = mask.sum(1).argsort()
    embeddings = []
    for rows in order.chunk(count):
        part = rows, slice(int(mask[rows].sum(1).max()))
        states = model(input_ids=ids[part], attention_mask=mask[part]).last_hidden_state
        embeddings.append(F.normalize((states * mask[part][..., None]).sum(1)))
    anchors, positives = torch.cat(embeddings)[order.argsort()].chunk(2)
    return F.cross_entropy(_SCALE * anchors @ positives.T, torch.arange(len(anchors)))


def flattened(batch: Batch) -> Parts:
    """Join the texts of a causal language model into one row, whose position ids keep them apart."""
    samples = [
        {name: batch[name][row, is_real].tolist() for name in ("input_ids", "labels")}
        for row, is_real in enumerate(batch["attention_mask"].bool())
    ]
    return whole(transformers.DataCollatorWithFlattening()(samples))
