"""Helpers for trying Wavelet on models that are too small to gain from it."""

from collections.abc import Iterator
from contextlib import contextmanager

from wavelet.batch import cost

__all__ = ["as_large_model"]


@contextmanager
def as_large_model() -> Iterator[None]:
    """Lift the size thresholds, so that a tiny model skips, gets the kernels and is split as the largest ones are.

    Use it to test your loss on a miniature of your model. With ``microbatches="auto"``, batches get up to four. It
    makes small models slower. It holds for all threads of this process, so each rank must enter it by itself.

    ```python
    with wavelet.testing.as_large_model(), wavelet.Wavelet(tiny_model, None, loss) as engine:
        engine.backward(batch)
        print(engine.schedule)
    ```
    """
    before = cost.MIN_WORK, cost.MAX_MICROBATCHES
    cost.MIN_WORK, cost.MAX_MICROBATCHES = 0, 4
    try:
        yield
    finally:
        cost.MIN_WORK, cost.MAX_MICROBATCHES = before
