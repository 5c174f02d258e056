"""Builds the `BudgetError` for a batch that does not fit."""

from wavelet.budget.costs import one_wave_bytes
from wavelet.budget.plan import BudgetError, at_least
from wavelet.budget.profile import Profile
from wavelet.engine.runner.budget.resting import Resting
from wavelet.microbatches.split import Split


def too_small(profile: Profile, resting: Resting, split: Split, recomputed: int) -> BudgetError:
    """Return the error for a batch that does not fit, which names the smallest budget that would suffice."""
    needed = one_wave_bytes(profile)
    recomputation = f"This is with {recomputed} blocks recomputed" if recomputed else "No block can be recomputed"
    if resting.update >= profile.peak:
        consumer = "the optimizer step"
        cause = "Adam, AdamW and SGD need no temporaries with fused=True"
    elif split.is_whole:
        consumer = "one wave alone"
        cause = f"The batch stays whole because {split.reason}. {recomputation}"
    else:
        consumer = "one wave alone"
        cause = f"The microbatches are as small as they may be. {recomputation}"
    held = "Weights, gradients and optimizer state" if resting.optimizer else "Weights and gradients"
    return BudgetError(
        f"the budget is too small. {held} take {at_least(resting.total)}, and {consumer} needs {at_least(needed)}: "
        f"allow at least {at_least(resting.total + needed)}, or more if later samples are longer. {cause}."
    )
