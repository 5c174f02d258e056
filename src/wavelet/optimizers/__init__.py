"""Works with the user's optimizers for the engine and the launcher: the step, clipping, loss scaling and state.

Support for an unusual optimizer belongs here. Read `optimizer_step.py` first.
"""

from wavelet.optimizers.hyper_parameters import (
    HyperParameters,
    Numbers,
    changed_entries,
    read_hyper_parameters,
    same_value,
)
from wavelet.optimizers.loss_scale import LossScale
from wavelet.optimizers.several import Optimizers, kind, members, together

__all__ = [
    "HyperParameters",
    "LossScale",
    "Numbers",
    "Optimizers",
    "changed_entries",
    "kind",
    "members",
    "read_hyper_parameters",
    "same_value",
    "together",
]
