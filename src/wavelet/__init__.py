"""Train a PyTorch model faster and in less memory, with the gradient of your plain loop.

`optimize` speeds up a model in any loop, and `Wavelet` is the public engine. They do four things: cheaper forwards are
in `tape`, waves in `waves` and `exact_waves`, strategies in `exchange`, and memory budgets in `budget`.

`wavelet run` and `optimize` take the same path: `tape/entry/modules.py` begins a forward, `tape/operators/` runs it on
a CPU, and `tape/programs/` on a GPU. The engine begins in `engine/wavelet.py`. Read `tape/optimize.py` first.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from wavelet._utils.lazy import export_lazily
from wavelet._utils.text.warnings import (
    AllocatorWarning,
    BudgetWarning,
    CheckpointWarning,
    DataWarning,
    ExchangeWarning,
    KernelWarning,
    OptionWarning,
    ScheduleWarning,
    TrainingWarning,
    WaveletWarning,
)
from wavelet._version import __version__

if TYPE_CHECKING:
    from wavelet import exchange, testing
    from wavelet._utils.waiting import NoProgressError
    from wavelet.budget.plan import BudgetError, Plan
    from wavelet.budget.plan import make_plan as plan
    from wavelet.budget.profile import Profile
    from wavelet.checkpoints import CheckpointError, Checkpoints
    from wavelet.engine import Evaluator, Wavelet
    from wavelet.engine.common.step import LostBatchError, Step
    from wavelet.engine.measure import profile
    from wavelet.exchange import ExchangeError
    from wavelet.integrations.launcher.patch import patch
    from wavelet.jobs.balanced import BalancedBatches
    from wavelet.jobs.job import Job
    from wavelet.jobs.position import LoaderPosition
    from wavelet.tape.errors import AuditError, LazyTensorError
    from wavelet.tape.optimize import optimize, savings, unoptimize
    from wavelet.tape.savings import Savings
    from wavelet.waves.schedules import Schedule

__all__ = [
    "AllocatorWarning",
    "AuditError",
    "BalancedBatches",
    "BudgetError",
    "BudgetWarning",
    "CheckpointError",
    "CheckpointWarning",
    "Checkpoints",
    "DataWarning",
    "Evaluator",
    "ExchangeError",
    "ExchangeWarning",
    "Job",
    "KernelWarning",
    "LazyTensorError",
    "LoaderPosition",
    "LostBatchError",
    "NoProgressError",
    "OptionWarning",
    "Plan",
    "Profile",
    "Savings",
    "Schedule",
    "ScheduleWarning",
    "Step",
    "TrainingWarning",
    "Wavelet",
    "WaveletWarning",
    "__version__",
    "exchange",
    "optimize",
    "patch",
    "plan",
    "profile",
    "savings",
    "testing",
    "unoptimize",
]

export_lazily(
    __name__,
    AuditError="tape.errors:AuditError",
    BalancedBatches="jobs.balanced:BalancedBatches",
    BudgetError="budget.plan:BudgetError",
    CheckpointError="checkpoints:CheckpointError",
    Checkpoints="checkpoints:Checkpoints",
    Evaluator="engine:Evaluator",
    ExchangeError="exchange:ExchangeError",
    Job="jobs.job:Job",
    LazyTensorError="tape.errors:LazyTensorError",
    LoaderPosition="jobs.position:LoaderPosition",
    LostBatchError="engine.common.step:LostBatchError",
    NoProgressError="_utils.waiting:NoProgressError",
    Plan="budget.plan:Plan",
    Profile="budget.profile:Profile",
    Savings="tape.savings:Savings",
    Schedule="waves.schedules:Schedule",
    Step="engine.common.step:Step",
    Wavelet="engine:Wavelet",
    load_ipython_extension="integrations.launcher.patch:load_ipython_extension",
    optimize="tape.optimize:optimize",
    patch="integrations.launcher.patch:patch",
    plan="budget.plan:make_plan",
    profile="engine.measure:profile",
    savings="tape.optimize:savings",
    unload_ipython_extension="integrations.launcher.patch:unload_ipython_extension",
    unoptimize="tape.optimize:unoptimize",
)
