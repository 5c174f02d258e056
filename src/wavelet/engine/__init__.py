"""Turns batches into updates or results, with one runner and three drivers.

`runner` computes one batch and keeps it right. The drivers `synchronous` (the default), `asynchronous` and `evaluation`
decide what happens between batches. The public classes and their options are defined here. Read `wavelet.py` first.
"""

from wavelet.engine.evaluator import Evaluator
from wavelet.engine.wavelet import Wavelet

__all__ = ["Evaluator", "Wavelet"]
