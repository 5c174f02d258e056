"""Schedules as data: which forward or backward runs where, with how many threads, and after what.

A new schedule is a function in `builders`. Read `schedule.py` first.
"""

from wavelet.waves.schedules.builders import (
    inside_modules,
    layer_by_layer,
    over_batches,
    recomputation,
    serial,
    tick_tock,
)
from wavelet.waves.schedules.optimizations import Optimization
from wavelet.waves.schedules.schedule import Action, Schedule, validate

__all__ = [
    "Action",
    "Optimization",
    "Schedule",
    "inside_modules",
    "layer_by_layer",
    "over_batches",
    "recomputation",
    "serial",
    "tick_tock",
    "validate",
]
