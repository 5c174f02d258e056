"""Divides each batch among the waves, and decides when to check that the loss allows this."""

from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from wavelet.batch.samples import Part, Samples

_CHECKED_AGAIN = (10, 100, 1000)
"""The batches that are checked again, since the first may hide padding or a term that grows later."""


class SplitFindings(NamedTuple):
    """What the split check has found out about a loss and its model.

    Args:
        single: The names of outputs that are not per sample, such as an accuracy.
        told: Whether the user has been warned.
    """

    single: frozenset[str] = frozenset()
    told: bool = False


class Division:
    """Splits an engine's batches into parts for the waves, and keeps the findings of the split check.

    Args:
        least: The smallest number of samples in a part.
        whole: The settings that messages recommend for keeping batches whole, as a template for the number of waves.
            See `wavelet.engine.common.tool.Words.whole`.
        again: Whether some later batches are checked too, which takes memory.
    """

    def __init__(self, num_waves: int, least: int, whole: str, *, again: bool) -> None:
        self.samples = Samples()
        self.findings: SplitFindings | None = None
        """None until a batch has been checked."""
        self._num_waves, self._least, self._whole = num_waves, least, whole.format(num_waves)
        self._again, self._num_divided = again, 0

    def parts_of(self, batch: Any, count: int) -> list[Part]:
        """Divide ``batch`` into ``count`` parts, whose tensors are sliced later.

        Raises:
            ValueError: The batch cannot be divided.
        """
        try:
            return self.samples.share_out(batch, count, least=self._least)
        except ValueError as error:
            raise ValueError(
                f"the batch cannot be split into microbatches, as {error}: remove entries that are not per sample, "
                f"use waves=1, or give {self._whole} to update once per {self._num_waves} whole batches."
            ) from None

    def to_check(self, batch: Any, parts: Sequence[Part]) -> Part | None:
        """Return the batch to run the split check on, or None if no check is due or possible."""
        num_samples = sum(part.samples or 0 for part in parts)
        if len(parts) == 1 or num_samples < 2:
            return None
        self._num_divided += 1
        is_due = self.findings is None or (self._again and self._num_divided in _CHECKED_AGAIN)
        return Part(batch, num_samples) if is_due else None

    @property
    def single(self) -> Collection[str]:
        """The names of the outputs that have no entry per sample."""
        return () if self.findings is None else self.findings.single
