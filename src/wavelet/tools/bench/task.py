"""The part of a task that all workers of `wavelet bench` share: which job to load, and where."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from typing import Any

from wavelet import jobs


@dataclass(frozen=True)
class WorkerTask:
    """The job that a worker trains.

    Args:
        job: a built-in job, a job file or a pretrained model.
        batch_size: the samples in a batch of one process; None for the job's own.
        fine_tuning: the fields of `FineTuning`, for a pretrained model.
        evaluate: whether to measure the validation loss at the end.
    """

    job: str
    _: KW_ONLY
    seed: int = 0
    batch_size: int | None = None
    device: str = "cpu"
    fine_tuning: dict[str, Any] | None = None
    evaluate: bool = False

    def set_up_process(self) -> None:
        """Flush denormal numbers and select the device. Call this before any thread starts."""
        import torch

        torch.set_flush_denormal(True)
        if self.device != "cpu":
            torch.cuda.set_device(self.device)

    def load_job(self) -> jobs.Job:
        """Load the job onto the device."""
        settings = jobs.FineTuning(**self.fine_tuning) if self.fine_tuning else None
        return jobs.load(self.job, seed=self.seed, batch_size=self.batch_size, device=self.device, fine_tuning=settings)

    def validation(self, job: jobs.Job) -> dict[str, float | None]:
        """Return ``validation_loss`` and ``validation_accuracy``, which are None unless asked for and available."""
        found = job.evaluate() if self.evaluate and job.validation is not None else None
        return {
            "validation_loss": found.loss if found else None,
            "validation_accuracy": found.accuracy if found else None,
        }
