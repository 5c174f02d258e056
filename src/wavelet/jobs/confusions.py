"""Counts how a classifier's predictions differ from the labels, and derives its metrics from those counts.

scikit-learn has these metrics, but importing it would add more than a second to each command.
"""

from collections import Counter
from dataclasses import dataclass
from statistics import fmean
from typing import NamedTuple


class ClassScore(NamedTuple):
    """The metrics of one class. A ratio with nothing to divide by is 0, as in scikit-learn."""

    label: str
    examples: int
    precision: float
    recall: float
    f1: float


class Confusion(NamedTuple):
    """One kind of mistake. ``examples`` counts how often the class ``label`` was taken for the class ``predicted``."""

    label: str
    predicted: str
    examples: int


@dataclass(frozen=True)
class ConfusionMatrix:
    """The number of examples for each pair of a label and a prediction that has occurred."""

    counts: Counter[tuple[str, str]]

    def accuracy(self) -> float:
        """Return the share of the examples whose prediction is their label."""
        num_right = sum(count for (label, predicted), count in self.counts.items() if label == predicted)
        return num_right / self.counts.total()

    def macro_f1(self) -> float:
        """Return the mean F1 of the classes that occur as a label or as a prediction."""
        return fmean(score.f1 for score in self.class_scores())

    def class_scores(self) -> list[ClassScore]:
        """Return the metrics of each class that occurs, beginning with the lowest F1."""
        labels, predictions = self._totals()
        scores = []
        for name in labels.keys() | predictions.keys():
            num_right = self.counts[name, name]
            precision, recall = num_right / (predictions[name] or 1), num_right / (labels[name] or 1)
            f1 = 2 * num_right / (labels[name] + predictions[name])
            scores.append(ClassScore(name, labels[name], precision, recall, f1))
        return sorted(scores, key=lambda score: (score.f1, -score.examples, score.label))

    def confusions(self) -> list[Confusion]:
        """Return the kinds of mistakes, beginning with the most frequent."""
        pairs = (Confusion(*pair, count) for pair, count in self.counts.items())
        mistakes = (pair for pair in pairs if pair.label != pair.predicted)
        return sorted(mistakes, key=lambda mistake: (-mistake.examples, mistake.label, mistake.predicted))

    def labels(self) -> Counter[str]:
        """Return the number of examples of each class."""
        return self._totals()[0]

    def only_prediction(self) -> str | None:
        """Return the class that every example was taken for, if the labels have several classes."""
        labels, predictions = self._totals()
        return next(iter(predictions)) if len(predictions) == 1 < len(labels) else None

    def _totals(self) -> tuple[Counter[str], Counter[str]]:
        """Return how often each class is the label, and how often it is the prediction."""
        labels: Counter[str] = Counter()
        predictions: Counter[str] = Counter()
        for (label, predicted), count in self.counts.items():
            labels[label] += count
            predictions[predicted] += count
        return labels, predictions
