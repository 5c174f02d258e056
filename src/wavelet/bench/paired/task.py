"""The rows of the paired benchmark, and the task that a row's process receives."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import Any

ROWS = {
    "written": "loop as written",
    "tuned": "tuned loop",
    "one-wave": "Wavelet, one wave",
    "default": "Wavelet",
    "compiled": "tuned, compiled",
    "grouped": "tuned, grouped*",
    "predicted": "Wavelet predicted",
}
"""Names and titles, in starting order: the rows that explain the gain come first, so that they run together."""

TUNED = ("tuned", "compiled", "grouped")
ENGINE_OPTIONS: dict[str, dict[str, Any]] = {
    "one-wave": {"waves": 1, "microbatches": "auto", "fused": True},
    "default": {},
    "predicted": {"update": "predicted"},
}

RUN_STEPS = 300
"""The length of the run over which gradient checks are amortized."""


@dataclass(frozen=True)
class Task:
    """One job under one system.

    Args:
        steps: batches in a round.
        fine_tuning: the fields of `FineTuning`.
        threads: of a tuned row; None finds the best count.
        evaluate: measure the validation loss at the end.
    """

    job: str
    rounds: int
    steps: int
    row: str = "written"
    seed: int = 0
    batch_size: int | None = None
    device: str = "cpu"
    fine_tuning: dict[str, Any] | None = None
    threads: int | None = None
    evaluate: bool = False

    def to_json(self) -> str:
        """One line."""
        return json.dumps(asdict(self))
