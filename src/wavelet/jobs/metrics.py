"""What the validation data say about a job's model, with macro F1 for a pretrained classifier."""

from __future__ import annotations

from collections import Counter
from statistics import fmean
from typing import Any, NamedTuple

from torch import Tensor, nn

from wavelet.jobs.job import Job, evaluate
from wavelet.jobs.pretrained import PretrainedJob


class Metrics(NamedTuple):
    """The fields are those of a validation in the JSON of ``wavelet train``."""

    loss: float
    accuracy: float | None
    macro_f1: float | None = None


def validation_metrics(job: Job) -> Metrics:
    """Go through the validation data once."""
    if not (isinstance(job, PretrainedJob) and job.classes and job.validation is not None):
        return Metrics(*job.evaluate())
    outcomes: Counter[tuple[int, int]] = Counter()

    def loss(model: nn.Module, batch: dict[str, Tensor]) -> Any:
        result = model(**batch)
        outcomes.update(zip(batch["labels"].tolist(), result.logits.argmax(-1).tolist(), strict=True))
        return result.loss

    mean_loss = evaluate(job.model, loss, job.validation, metric=None, autocast=job.autocast).loss
    num_right = sum(count for (label, predicted), count in outcomes.items() if label == predicted)
    return Metrics(mean_loss, num_right / outcomes.total(), macro_f1(outcomes))


def macro_f1(outcomes: Counter[tuple[int, int]]) -> float:
    """Return the mean F1 of the classes that occur, given how often each pair of a label and a prediction does."""
    mentions: Counter[int] = Counter()
    for (label, predicted), count in outcomes.items():
        mentions[label] += count
        mentions[predicted] += count
    return fmean(2 * outcomes[name, name] / count for name, count in mentions.items())
