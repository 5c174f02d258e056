"""The arithmetic of the asynchronous update rules."""

from wavelet.replicas.rules.delayed import Delayed
from wavelet.replicas.rules.neighbour import Neighbour
from wavelet.replicas.rules.predicted import Predicted
from wavelet.replicas.rules.rule import UpdateRule

__all__ = ["IMPLEMENTATIONS"]

IMPLEMENTATIONS: dict[str, type[UpdateRule]] = {rule.name: rule for rule in (Predicted, Neighbour, Delayed)}
