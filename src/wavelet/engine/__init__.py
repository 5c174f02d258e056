"""Turns batches into updates, with one runner and two drivers, and evaluates them.

`runner` computes the gradient of one batch. The drivers `synchronous` (the default) and `asynchronous` decide what
happens between batches. The public classes and their options are defined here. Read `wavelet.py` first.
"""

from typing import TYPE_CHECKING

from wavelet._utils.lazy import export_lazily

if TYPE_CHECKING:
    from wavelet.engine.evaluator import Evaluator
    from wavelet.engine.wavelet import Wavelet

__all__ = ["Evaluator", "Wavelet"]

export_lazily(__name__, Evaluator="evaluator:Evaluator", Wavelet="wavelet:Wavelet")  # evaluating needs no driver
