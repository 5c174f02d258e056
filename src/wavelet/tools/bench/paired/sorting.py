"""What a user can do against padding without Wavelet: divide each batch into trimmed parts with the same gradient."""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet.devices import move
from wavelet.devices.device import autocasting
from wavelet.jobs import Job
from wavelet.jobs.job import evaluate
from wavelet.jobs.loops import PlainLoop, ReadLoss
from wavelet.jobs.objectives import Batch, contrastive_loss, preference_loss
from wavelet.jobs.tokens import IGNORED

Parts = list[tuple[Batch, float]]
"""The parts of a batch, each with its share of the loss."""

_LOSS_TOLERANCE = 1e-4
"""The relative difference that float32's rounding explains. A wrong share or a lost token changes the loss by more."""
_SCALE = 20.0
"""The factor of the similarities in `contrastive_loss`."""


class PartsLoop(PlainLoop):
    """The plain loop, which accumulates the gradients of the parts that ``divide`` makes of each batch."""

    def __init__(self, job: Job, divide: Callable[[Batch], Parts]) -> None:
        super().__init__(job)
        self._divide = divide

    def step(self, batch: Batch) -> ReadLoss:
        total = 0.0
        for loss in self._losses(batch, self._job.autocast):
            torch.autograd.backward(loss)
            total += loss.item()
        self._update()
        return lambda: total

    def has_loss_of(self, job: Job, batch: Batch) -> bool:
        """Whether the parts give the job's own loss. Autocast is off, since its rounding would hide a wrong part."""

        def evaluated(loss: Any) -> float:
            return evaluate(job.model, loss, [batch], metric=None, autocast=None).loss

        in_parts = evaluated(lambda model, given: sum(self._losses(given, None)))
        return math.isclose(in_parts, evaluated(job.loss), rel_tol=_LOSS_TOLERANCE)

    def _losses(self, batch: Batch, autocast: torch.dtype | None) -> Iterator[Tensor]:
        for part, share in self._divide(batch):
            with autocasting(self._device, autocast):
                result = self._job.loss(self._model, move(part, self._device))
            yield share * (result["loss"] if isinstance(result, Mapping) else result)


def can_sort(job: Job, batch: Any) -> bool:
    """Whether a batch has padded texts, in a layout that `sorted_loop` knows."""
    if job.loss is contrastive_loss:
        return True
    is_known = isinstance(batch, Mapping) and "labels" in batch and "attention_mask" in batch
    return is_known and not batch["attention_mask"].all()


def part_counts(job: Job) -> tuple[int, ...]:
    """Return the numbers of parts that are worth trying. One part is the tuned loop."""
    if job.loss is contrastive_loss:
        return 2, 4, 6, 8  # one part would pad the shorter side to the longer
    return 1, 2, 3, 4, 8


def sorted_loop(job: Job, count: int) -> PartsLoop:
    """Return the loop that sorts each batch by length and divides it into ``count`` parts."""
    if job.loss is contrastive_loss:  # it cannot be accumulated, so it makes the parts itself
        return PartsLoop(replace(job, loss=partial(contrastive_loss_in_parts, count=count)), whole)
    if count == 1:
        return PartsLoop(job, whole)
    is_causal = getattr(job.model, "can_generate", lambda: False)()
    has_pairs = job.loss is preference_loss
    return PartsLoop(job, partial(sorted_parts, count=count, is_causal=is_causal, has_pairs=has_pairs))


def whole(batch: Batch) -> Parts:
    """Return the batch as its only part."""
    return [(batch, 1.0)]


def sorted_parts(batch: Batch, count: int, *, is_causal: bool = False, has_pairs: bool = False) -> Parts:
    """Sort the samples by length, and trim each part. A pair has one row in each half of the batch."""
    lengths = batch["attention_mask"].sum(1)
    rows_of_samples = torch.arange(len(lengths), device=lengths.device).view(2 if has_pairs else 1, -1)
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
    return F.cross_entropy(_SCALE * anchors @ positives.T, torch.arange(len(anchors), device=ids.device))
