"""Profiles a step's memory, and plans where a forward must wait so that the waves keep a budget.

`wavelet.Profile` and `wavelet.Plan` are defined here, and `engine.runner.budget` applies them to each batch.
Read `plan.py` first.
"""

from typing import TYPE_CHECKING

from wavelet._utils.lazy import export_lazily

if TYPE_CHECKING:
    from wavelet.budget.gates import NewPath
    from wavelet.budget.request import Request

__all__ = ["NewPath", "Request"]
export_lazily(__name__, NewPath="gates:NewPath", Request="request:Request")
