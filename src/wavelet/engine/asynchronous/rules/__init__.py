"""The arithmetic of the asynchronous update rules.

A new value of ``update=`` gets a file here, and a row in `waves.update_rules`. Read `rule.py` first.
"""

from wavelet.engine.asynchronous.rules.delayed import Delayed
from wavelet.engine.asynchronous.rules.neighbour import Neighbour
from wavelet.engine.asynchronous.rules.predicted import Predicted
from wavelet.engine.asynchronous.rules.rule import UpdateRule

__all__ = ["IMPLEMENTATIONS"]

IMPLEMENTATIONS: dict[str, type[UpdateRule]] = {rule.name: rule for rule in (Predicted, Neighbour, Delayed)}
