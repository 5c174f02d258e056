"""Trains a classifier that is small enough to learn under PrivateGossip, at several levels of privacy."""

from pathlib import Path
from typing import Any

import torch

from papers.related.ranks import call_on_ranks, epoch_batches, own_share, train
from papers.related.texts import Dataset, Vectors, read_vectors
from wavelet._utils.turns import take_turns
from wavelet.exchange import PrivateGossip
from wavelet.tools.bench import scripts

TOPIC = "card"
"""The classifier tells whether the name of a text's intent has this word. All 77 intents need too many weights."""
NOISES = (0.0, 1.3, 2.4, 8.2)
"""For one epoch, the last three give an ε just below 8, 4 and 1."""
DELTA = 1e-5
"""δ should be well below one over the number of texts."""
MAX_NORM = 1.0
"""The noise grows with this bound, so it is well below the norm of the first gradients."""
BATCH_SIZE, LEARNING_RATE = 4, 0.01
"""A batch gets the same noise whatever its size, so small batches average out more noise in an epoch."""
PERIOD = 8
"""This is the period of benchmarks/multi_rank/slow_networks/run.py."""
NUM_RUNS = 3
"""The noise cannot be seeded, so each invocation has other results."""


def train_with_noises(training: Vectors, test: Vectors) -> dict[str, Any]:
    """On one rank, train for one epoch with each noise multiplier."""
    strategies = {noise: PrivateGossip(PERIOD, "ring", max_norm=MAX_NORM, noise=noise) for noise in NOISES}

    def turn(noise: float, seed: int) -> dict[str, Any]:
        batches = own_share(epoch_batches(training, seed, BATCH_SIZE))
        return train(strategies[noise], batches, test, learning_rate=LEARNING_RATE, momentum=0.0)

    runs = take_turns(NOISES, NUM_RUNS, turn)
    rows = [
        {"noise": noise, "epsilon": strategy.epsilon(passes=1, delta=DELTA) if noise else None, "runs": runs[noise]}
        for noise, strategy in strategies.items()
    ]
    return {"delta": DELTA, "majority_accuracy": (test.labels.bincount().max() / len(test.labels)).item(), "rows": rows}


def by_topic(data: Dataset) -> list[Vectors]:
    """Return the training and the test texts with the label 1 for `TOPIC`, and 0 otherwise."""
    is_topic = torch.tensor([TOPIC in intent for intent in data.classes]).long()
    return [Vectors(split.features, is_topic[split.labels]) for split in (data.train, data.test)]


def measure(folder: Path) -> dict[str, Any]:
    return call_on_ranks(train_with_noises, *by_topic(read_vectors(folder)))


def report(result: dict[str, Any]) -> None:
    """Print medians and ranges over the runs."""
    rows = [
        [
            f"`noise={row['noise']:g}`",
            "No privacy" if row["epsilon"] is None else f"{row['epsilon']:.2f}",
            scripts.spread([run["accuracy"] for run in row["runs"]], ".1%"),
        ]
        for row in result["rows"]
    ]
    rows.append(["Always the larger class", "–", f"{result['majority_accuracy']:.1%}"])
    scripts.print_markdown(f"PrivateGossip over one epoch, δ = {result['delta']:g}", ("System", "ε", "Accuracy"), rows)
