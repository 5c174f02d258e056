"""Times a script's steady steps, and counts the bytes that its host sends in them. It knows nothing of Wavelet."""

import json
import os
import time
from collections.abc import Iterable
from pathlib import Path

import psutil
import torch

NUM_WARM_UP, NUM_TIMED = 3, 8
NUM_STEPS = NUM_WARM_UP + NUM_TIMED
_readings: list[tuple[float, int]] = []


def tick() -> None:
    """Note the end of a step. As much is in flight at the first timed reading as at the last."""
    _readings.append((time.perf_counter(), psutil.net_io_counters().bytes_sent))


def save(output: Path, loss: float, weights: Iterable[torch.Tensor]) -> None:
    """On rank 0, write the figures for one step."""
    (started, sent_before), (ended, sent) = _readings[NUM_WARM_UP - 1], _readings[NUM_STEPS - 1]
    found = {
        "seconds": (ended - started) / NUM_TIMED,
        "sent_bytes": (sent - sent_before) / NUM_TIMED,
        "gradient_bytes": sum(weight.nbytes for weight in weights),
        "loss": loss,
    }
    if os.environ["RANK"] == "0":
        (output / "figures.json").write_text(json.dumps(found))
