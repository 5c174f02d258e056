"""Computes a job's validation metrics: loss, accuracy and, for a pretrained classifier, macro F1."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from statistics import fmean
from typing import Any, NamedTuple

from torch import Tensor, nn

from wavelet.engine.common.options import Tuning
from wavelet.engine.synchronous.evaluation.runtime import EvaluationRuntime
from wavelet.jobs.job import Job, evaluate
from wavelet.jobs.pretrained import PretrainedJob
from wavelet.waves.checks.user_code import UserCode

_Function = Callable[[nn.Module, Any], Any]


class Metrics(NamedTuple):
    """The result of one validation. The field names are also keys in the JSON output of ``wavelet train``."""

    loss: float
    accuracy: float | None
    macro_f1: float | None = None


class Validator:
    """Validates a job's model, and keeps its evaluators from one epoch to the next.

    Args:
        job: The job, whose model may go on training between two validations.
        options: The engine's keyword arguments, whose switches also apply to evaluation. None means the plain loop.
    """

    def __init__(self, job: Job, options: Mapping[str, Any] | None) -> None:
        def optimized(function: _Function) -> _Function:
            if options is None:
                return function
            evaluation = EvaluationRuntime(job.model, Tuning.for_evaluation(options))
            run_batch, code = partial(function, job.model), UserCode.of(function)
            return lambda _, batch: evaluation.run(batch, run_batch, code, partial(run_batch, batch))

        self._job = job
        self._loss = optimized(job.loss)
        self._metric = None if job.metric is None else optimized(job.metric)
        self._classify = optimized(_loss_and_predictions)

    def metrics(self, batches: Iterable[Any]) -> Metrics:
        """Compute the metrics in one pass over the validation batches."""
        job = self._job
        if not (isinstance(job, PretrainedJob) and job.classes):
            return Metrics(*replace(job, loss=self._loss, metric=self._metric, validation=batches).evaluate())
        outcomes: Counter[tuple[int, int]] = Counter()

        def counting_loss(model: nn.Module, batch: dict[str, Tensor]) -> Any:
            loss, predictions = self._classify(model, batch)
            outcomes.update(zip(batch["labels"].tolist(), predictions.tolist(), strict=True))
            return loss

        mean_loss = evaluate(job.model, counting_loss, batches, metric=None, autocast=job.autocast).loss
        num_right = sum(count for (label, predicted), count in outcomes.items() if label == predicted)
        return Metrics(mean_loss, num_right / outcomes.total(), macro_f1(outcomes))


def _loss_and_predictions(model: nn.Module, batch: dict[str, Tensor]) -> tuple[Tensor, Tensor]:
    result = model(**batch)
    return result.loss, result.logits.argmax(-1)


def macro_f1(outcomes: Counter[tuple[int, int]]) -> float:
    """Return the mean F1 over the classes that occur. `outcomes` counts the ``(label, prediction)`` pairs."""
    mentions: Counter[int] = Counter()
    for (label, predicted), count in outcomes.items():
        mentions[label] += count
        mentions[predicted] += count
    return fmean(2 * outcomes[name, name] / count for name, count in mentions.items())
