"""Turns batches into updates, with one runner and two drivers, and evaluates them.

`runner` computes the gradient of one batch. The drivers `synchronous` (the default) and `asynchronous` decide what
happens between batches. The public classes and their options are defined here. Read `wavelet.py` first.
"""

from wavelet.engine.evaluator import Evaluator
from wavelet.engine.wavelet import Wavelet

__all__ = ["Evaluator", "Wavelet"]
