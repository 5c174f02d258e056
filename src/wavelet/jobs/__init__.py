"""Provides the built-in training jobs, and loads jobs from the user's own files.

A job is a model with its optimizer, loss and data, as the commands train it. Fine-tuning on a data file belongs here.
Read `job.py` first.
"""

from typing import TYPE_CHECKING

from wavelet._utils.lazy import export_lazily
from wavelet.jobs.catalogue import describe, names
from wavelet.jobs.errors import JobFileError
from wavelet.jobs.settings import FineTuning

if TYPE_CHECKING:
    from wavelet.jobs.job import Evaluation, Job, kept_random_state, set_seeds
    from wavelet.jobs.loading import load

__all__ = [
    "Evaluation",
    "FineTuning",
    "Job",
    "JobFileError",
    "describe",
    "kept_random_state",
    "load",
    "names",
    "set_seeds",
]

export_lazily(
    __name__,
    Evaluation="job:Evaluation",
    Job="job:Job",
    kept_random_state="job:kept_random_state",
    load="loading:load",
    set_seeds="job:set_seeds",
)
