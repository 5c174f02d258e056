"""Turns batches into updates. Holds the public classes, and the `synchronous` and `asynchronous` runtimes."""

from wavelet.engine.evaluator import Evaluator
from wavelet.engine.wavelet import Wavelet

__all__ = ["Evaluator", "Wavelet"]
