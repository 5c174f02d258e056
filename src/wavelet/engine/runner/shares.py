"""Weighs the microbatches so that their gradients sum to the batch's scaled gradient, and merges their results.

A backward starts before the later forwards have told their counts. So each microbatch is weighed against an estimate
of the total, and the sum is corrected once at the end. For example, two microbatches are expected to have equal
shares, and their losses report 30 and 10 tokens. The first implies a total of 60, so they are weighed by 30/60 and
10/60, and the correction is 60/40.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from wavelet.exchange.counts import REPORTED, SAMPLES
from wavelet.microbatches.merging import merge_outputs
from wavelet.microbatches.microbatch import Result
from wavelet.microbatches.split import Split
from wavelet.microbatches.weighting import total_of


class GradientRequest(NamedTuple):
    """How the caller wants a batch's gradient to be scaled.

    Args:
        factor: A function that returns what the gradient is multiplied by, given the ``"weight"`` that the loss
            function returned for the batch and the number of its cross-entropy's targets. Either may be None. It is
            called after the last forward.
        estimate: The expected result of ``factor``. If it is right, no further pass over the gradient is needed.
        multiplier: A further factor, as a tensor that stays on the GPU.
        scales_own: Whether the factor also applies to gradients from a backward inside the loss function.
        counts_targets: Whether ``factor`` needs the number of targets even for a batch that is not split.
        on_spoiled: A callback for an error that leaves a part of this batch's gradient in ``.grad`` for good.
        counts_scaled: Whether targets are also counted if the loss is a multiple of a cross-entropy, as they are for a
            part of a batch.
        found: A function that returns further gradients to add, with their tensors. It is called after ``factor``.
    """

    factor: Callable[[float | None, float | None], float]
    estimate: float
    multiplier: Tensor | None = None
    scales_own: bool = False
    counts_targets: bool = False
    on_spoiled: Callable[[BaseException], None] | None = None
    counts_scaled: bool = False
    found: Callable[[], Iterable[tuple[Tensor, Tensor]]] = tuple

    @classmethod
    def constant(cls, factor: float, multiplier: Tensor | None = None) -> GradientRequest:
        """Ask for a factor that is known beforehand."""
        return cls(lambda *_: factor, factor, multiplier)


class Shares:
    """The results of a batch's forwards. The attributes are final after the last one.

    Args:
        is_averaged_at_once: Whether the ranks average each microbatch's gradient, which rules out a later correction.

    Attributes:
        factor: The requested factor of the batch's gradient.
        correction: The factor that the sum of the microbatches' gradients still lacks.
        outputs: The merged outputs of the whole batch.
        results: The result of each forward.
        finding: The check's finding that has allowed the split, or None.
    """

    def __init__(self, split: Split, request: GradientRequest, *, is_averaged_at_once: bool) -> None:
        self._split = split
        self._request = request
        self._is_averaged_at_once = is_averaged_at_once
        self.finding = split.finding
        self.results: list[Result] = []
        self._weights: list[float | None] = []
        self._shares: list[float] = []
        self._expected_total = 0.0
        self.factor = 0.0
        self.correction = 1.0
        self.outputs: Mapping[str, Any] = {}

    def add(self, result: Result, weight: float | None) -> float:
        """Return the factor of the next microbatch's loss, given the ``"weight"`` that it has returned, if any."""
        self.results.append(result)
        self._weights.append(weight)
        if self._split.is_whole:
            self.outputs = result.outputs
            self.factor = self._request.factor(weight, result.reported)
            return self.factor

        share = self._split.shares[len(self._shares)]
        if self._is_averaged_at_once:
            self._shares.append(share)
            self.outputs = merge_outputs(self.results, {})
            return share * self._request.factor(None, None)

        count = result.reported if self._split.is_reported else None
        if count is not None:
            self._expected_total = self._expected_total or count / (share or 1.0)
            share = count / self._expected_total if count else 0.0
        self._shares.append(share)
        estimate = self._request.estimate or 1.0  # a gradient that was multiplied by zero could not be corrected
        if len(self._shares) == len(self._split.microbatches):
            self._finish(estimate)
        return share * estimate

    def merge_outputs(self) -> None:
        """Set ``outputs`` by the rules that the checks have found."""
        self.outputs = merge_outputs(self.results, {} if self.finding is None else self.finding.outputs)

    def reported(self) -> tuple[float | None, float | None]:
        """Return the ``"weight"`` and the targets of the whole batch, as the request's ``factor`` gets them."""
        targets = [result.reported for result in self.results]
        if self.finding is not None and (weighting := self.finding.weightings[0]) not in (REPORTED, SAMPLES):
            targets = [result.microbatch.counts.get(weighting) for result in self.results]  # as of a masked mean
        return total_of(self._weights), total_of(targets)

    def has_earlier_share(self) -> bool:
        """Whether any microbatch before the latest has counted."""
        return any(self._shares[:-1])

    def loss(self) -> Tensor:
        """Return the loss of the whole batch."""
        # Whatever has no share is left out, since a mean over no targets is NaN.
        pairs = zip(self.results, self._shares, strict=False)
        terms = [result.loss.reshape(()) * share for result, share in pairs if share]
        return torch.stack(terms).sum() if terms else self.results[0].loss

    def _finish(self, estimate: float) -> None:
        total = (sum(self._shares) if self._split.is_reported else 1.0) or 1.0
        self._shares = [share / total for share in self._shares]
        self.merge_outputs()
        self.factor = self._request.factor(*self.reported())
        self.correction = self.factor / (estimate * total)
