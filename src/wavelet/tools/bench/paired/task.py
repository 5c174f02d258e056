"""The task that the process of a row receives, and what it sends back. A *row* is one of the compared loops."""

from dataclasses import dataclass
from typing import TypedDict

from wavelet.tools.bench.worker import WorkerTask


@dataclass(frozen=True)
class PairedTask(WorkerTask):
    """All rounds of one row.

    Args:
        steps: The number of batches in a round.
        row: What `loop_of` takes.
        threads: The intra-op threads of a tuned row; None to find the fastest count.
        waves: The number of waves of an asynchronous rule.
        rate: The bandwidth of each rank's simulated link, such as ``"500mbit"``, or None for the loopback interface.
        rendezvous: The path of a file that does not exist yet, through which the row's ranks find each other.
    """

    rounds: int
    steps: int
    row: str = "written"
    threads: int | None = None
    waves: int = 2
    ranks: int = 1
    rate: str | None = None
    rank: int = 0
    rendezvous: str = ""


class RoundReport(TypedDict):
    """One round of a row."""

    samples: int
    seconds: float
    training_loss: float


class RowTotals(TypedDict):
    """What a row reports after its last round."""

    allocator: str
    has_medium_precision: bool
    threads: int
    schedule: str | None
    warmup_seconds: float
    peak_resident_bytes: int
    validation_loss: float | None
    validation_accuracy: float | None
    validation_samples: int | None
