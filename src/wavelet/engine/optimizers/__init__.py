"""Works with the user's optimizers for all drivers: the step, clipping, loss scaling and saved state.

Support for an unusual optimizer belongs here. Read `optimizer_step.py` first.
"""

from wavelet.engine.optimizers.hyper_parameters import (
    HyperParameters,
    Numbers,
    changed_entries,
    read_hyper_parameters,
    same_value,
)
from wavelet.engine.optimizers.loss_scale import LossScale
from wavelet.engine.optimizers.several import Optimizers, kind, members, together
from wavelet.waves.update_rules import RULES, UpdateSettings, rule_named

__all__ = [
    "RULES",
    "HyperParameters",
    "LossScale",
    "Numbers",
    "Optimizers",
    "UpdateSettings",
    "changed_entries",
    "kind",
    "members",
    "read_hyper_parameters",
    "rule_named",
    "same_value",
    "together",
]
