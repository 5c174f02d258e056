"""Train a PyTorch model faster and in less memory, with the gradient of your plain loop."""

from __future__ import annotations

from wavelet import _moved, exchange, testing
from wavelet._utils.text.warnings import (
    AllocatorWarning,
    BudgetWarning,
    CheckpointWarning,
    DataWarning,
    ExchangeWarning,
    KernelWarning,
    ScheduleWarning,
    TrainingWarning,
    WaveletWarning,
)
from wavelet._version import __version__
from wavelet.checkpoints import CheckpointError, Checkpoints
from wavelet.engine import Wavelet
from wavelet.engine.common.step import LostBatchError, Step
from wavelet.engine.measure import profile
from wavelet.exchange import ExchangeError
from wavelet.jobs.balanced import BalancedBatches
from wavelet.jobs.job import Job
from wavelet.jobs.position import LoaderPosition
from wavelet.waves.memory.plan import BudgetError, Plan
from wavelet.waves.memory.plan import make_plan as plan
from wavelet.waves.memory.profile import Profile
from wavelet.waves.schedules import Schedule
from wavelet.waves.turns import NoProgressError

__all__ = [
    "AllocatorWarning",
    "BalancedBatches",
    "BudgetError",
    "BudgetWarning",
    "CheckpointError",
    "CheckpointWarning",
    "Checkpoints",
    "DataWarning",
    "ExchangeError",
    "ExchangeWarning",
    "Job",
    "KernelWarning",
    "LoaderPosition",
    "LostBatchError",
    "NoProgressError",
    "Plan",
    "Profile",
    "Schedule",
    "ScheduleWarning",
    "Step",
    "TrainingWarning",
    "Wavelet",
    "WaveletWarning",
    "__version__",
    "exchange",
    "plan",
    "profile",
    "testing",
]

_moved.install()
