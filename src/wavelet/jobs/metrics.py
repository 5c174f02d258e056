"""Computes a job's validation metrics, and for a pretrained model those of a constant guess."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet._utils.text.tables import significant
from wavelet.engine.common.options import evaluation_switches
from wavelet.engine.evaluation import FastEvaluation
from wavelet.jobs.confusions import ConfusionMatrix
from wavelet.jobs.constant_guess import ConstantGuess
from wavelet.jobs.job import Job, evaluate
from wavelet.jobs.pretrained import PretrainedJob, evaluate_tokens
from wavelet.jobs.target_scale import TargetScale

_Function = Callable[[nn.Module, Any], Any]


class Metrics(NamedTuple):
    """The result of one validation. Only a pretrained model has a constant guess, and only its classifier a matrix."""

    loss: float
    accuracy: float | None
    macro_f1: float | None = None
    matrix: ConfusionMatrix | None = None
    constant_guess: ConstantGuess | None = None

    def shortfall(self) -> str | None:
        """Return a clause that says so if the model does no better than the constant guess, and otherwise None."""
        constant = self.constant_guess
        if constant is None or constant.loss == 0:  # if all targets are equal, no model can do better
            return None
        if self.matrix and (only := self.matrix.only_prediction()) is not None:
            return f"the model takes every example for {only!r}"
        if self.accuracy is not None and constant.accuracy is not None:
            name, is_better = "accuracy", self.accuracy > constant.accuracy
        else:
            name, is_better = "loss", self.loss < constant.loss
        return None if is_better else f"the model's {name} is no better than that of always guessing {constant.guess}"

    def numbers(self) -> dict[str, float | None]:
        """Return the metrics under their keys in the commands' JSON."""
        return {"loss": self.loss, "accuracy": self.accuracy, "macro_f1": self.macro_f1}

    def __str__(self) -> str:
        named = {"loss": self.loss, "accuracy": self.accuracy, "macro F1": self.macro_f1}
        return ", ".join(f"{name} {significant(value)}" for name, value in named.items() if value is not None)


class Validator:
    """Validates a job's model.

    Args:
        job: The job, whose model may go on training between two validations.
        options: The engine's keyword arguments, whose switches also apply to evaluation. None means the plain loop.
    """

    def __init__(self, job: Job, options: Mapping[str, Any] | None) -> None:
        self._job, self._options = job, options

    def metrics(self, batches: Iterable[Any]) -> Metrics:
        """Compute the metrics in one pass over the validation batches."""
        if self._options is None:
            return self._metrics(batches)
        with closing(FastEvaluation(evaluation_switches(self._options))) as evaluation, evaluation.batch():
            return self._metrics(batches)

    def _metrics(self, batches: Iterable[Any]) -> Metrics:
        job = self._job
        model, autocast = job.model, job.autocast
        if isinstance(job, PretrainedJob):
            if job.classes:
                return classifier_metrics(model, partial(loss_and_predictions, model), batches, job.classes, autocast)
            if job.task == "regression":
                return regression_metrics(model, job.loss, batches, autocast, job.target_scale)
            if job.task == "lm":
                return language_metrics(model, job.loss, batches, autocast)
        return Metrics(*replace(job, validation=batches).evaluate())


def classifier_metrics(
    model: nn.Module,
    classify: Callable[[Any], tuple[Tensor, Tensor]],
    batches: Iterable[Any],
    classes: Sequence[str],
    autocast: torch.dtype | None,
) -> Metrics:
    """Score a Hugging Face classifier. ``classify`` computes `loss_and_predictions` for a batch.

    ``classes`` holds the names of the classes in the order of their ids.
    """
    counts: Counter[tuple[str, str]] = Counter()

    def counting_loss(_: nn.Module, batch: dict[str, Tensor]) -> Tensor:
        loss, predictions = classify(batch)
        for label, predicted in zip(batch["labels"].tolist(), predictions.tolist(), strict=True):
            counts[classes[label], classes[predicted]] += 1
        return loss

    mean_loss = evaluate(model, counting_loss, batches, metric=None, autocast=autocast).loss
    matrix = ConfusionMatrix(counts)
    return Metrics(mean_loss, matrix.accuracy(), matrix.macro_f1(), matrix, ConstantGuess.of_classes(matrix.labels()))


def regression_metrics(
    model: nn.Module,
    loss: _Function,
    batches: Iterable[Any],
    autocast: torch.dtype | None = None,
    scale: TargetScale | None = None,
) -> Metrics:
    """Return the mean squared error in the user's units. ``scale`` says how the batches' labels are standardized."""
    offset, unit = scale or TargetScale()
    targets: list[float] = []

    def noting_loss(_: nn.Module, batch: dict[str, Tensor]) -> Any:
        targets.extend(offset + unit * label for label in batch["labels"].tolist())
        return loss(model, batch)

    mean_loss = evaluate(model, noting_loss, batches, metric=None, autocast=autocast).loss
    return Metrics(unit**2 * mean_loss, None, constant_guess=ConstantGuess.of_numbers(targets))


def language_metrics(
    model: Any, loss: _Function, batches: Iterable[Any], autocast: torch.dtype | None = None
) -> Metrics:
    """Return the mean loss over all predicted tokens."""
    constant = ConstantGuess.of_tokens(model.config.get_text_config().vocab_size)
    return Metrics(evaluate_tokens(model, loss, batches, autocast).loss, None, constant_guess=constant)


def loss_and_predictions(model: nn.Module, batch: dict[str, Tensor]) -> tuple[Tensor, Tensor]:
    """Return a Hugging Face classifier's loss, and the id of the class that it predicts for each example."""
    result = model(**batch)
    return result.loss, result.logits.argmax(-1)
