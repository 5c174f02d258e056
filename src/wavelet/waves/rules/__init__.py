"""The arithmetic of the asynchronous update rules, for the engine and for the launcher.

A new value of ``update=`` gets a file here, and a row in `waves.update_rules`. Read `rule.py` first.
"""

from wavelet.waves.rules.delayed import Delayed
from wavelet.waves.rules.neighbour import Neighbour
from wavelet.waves.rules.predicted import Predicted
from wavelet.waves.rules.rule import UpdateRule

__all__ = ["IMPLEMENTATIONS"]

IMPLEMENTATIONS: dict[str, type[UpdateRule]] = {rule.name: rule for rule in (Predicted, Neighbour, Delayed)}
