"""Scores the guess that ignores the input. A model that does no better has learned nothing of use."""

import math
from collections import Counter
from collections.abc import Sequence
from statistics import fmean, pvariance
from typing import NamedTuple

from wavelet._utils.text.tables import significant
from wavelet.jobs.confusions import ConfusionMatrix


class ConstantGuess(NamedTuple):
    """What is guessed, as a phrase for the user, and the metrics of that guess."""

    guess: str
    loss: float
    accuracy: float | None = None
    macro_f1: float | None = None

    @classmethod
    def of_classes(cls, labels: Counter[str]) -> ConstantGuess:
        """Guess the most frequent class. For the loss, each class has its share of the labels as its probability."""
        commonest = min(labels, key=lambda label: (-labels[label], label))
        matrix = ConfusionMatrix(Counter({(label, commonest): count for label, count in labels.items()}))
        shares = [count / labels.total() for count in labels.values()]
        entropy = sum(share * math.log(1 / share) for share in shares)
        return cls(f"the most frequent class, {commonest!r}", entropy, matrix.accuracy(), matrix.macro_f1())

    @classmethod
    def of_numbers(cls, targets: Sequence[float]) -> ConstantGuess:
        """Guess the mean, whose mean squared error is the variance."""
        return cls(f"the mean, {significant(fmean(targets))}", pvariance(targets))

    @classmethod
    def of_tokens(cls, vocabulary_size: int) -> ConstantGuess:
        """Give all tokens the same probability. Their shares in a few texts would be a guess that knows those texts."""
        return cls("the same probability for every token", math.log(vocabulary_size))
