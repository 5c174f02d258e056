"""Helpers for trying Wavelet on models that are too small to gain from it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from wavelet.batch import cost

__all__ = ["as_large_model"]


@contextmanager
def as_large_model() -> Iterator[None]:
    """Lift the size thresholds, so that a tiny model is checked, split and scheduled as the largest ones are.

    Use it to test your loss on a miniature of your model. Batches get up to four microbatches, and still run whole
    where splitting would change the gradient. It makes small models slower. It holds for all threads of this process,
    so each rank must enter it by itself. An `Evaluator` then optimizes from its first batch on.

    ```python
    with wavelet.testing.as_large_model(), wavelet.Wavelet(tiny_model, None, loss) as engine:
        engine.backward(batch)
        print(engine.schedule)
    ```
    """
    before = cost.MIN_WORK, cost.MAX_MICROBATCHES, cost.SHORT_EVALUATION
    cost.MIN_WORK, cost.MAX_MICROBATCHES, cost.SHORT_EVALUATION = 0, 4, 0
    try:
        yield
    finally:
        cost.MIN_WORK, cost.MAX_MICROBATCHES, cost.SHORT_EVALUATION = before
