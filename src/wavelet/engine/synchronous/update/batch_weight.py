"""How much a batch counts in an update of ``step``, among the accumulated batches and those of other ranks."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from wavelet._utils.text.warnings import TrainingWarning, warn
from wavelet.engine.synchronous.choosing.chooser import Chooser
from wavelet.engine.synchronous.context import BatchContext
from wavelet.engine.synchronous.request import GradientRequest
from wavelet.engine.synchronous.update.accumulated import Accumulated
from wavelet.waves.batch.rows import Rows

if TYPE_CHECKING:
    from wavelet.engine.synchronous.ranks.rank_sync import RankSync
    from wavelet.engine.synchronous.ranks.sharded import Sharding


class BatchWeight:
    """Weighs a batch by its samples, its tokens, or the ``"weight"`` that its loss returns.

    Args:
        context: of the batch.
        chooser: knows what its loss may be a mean over.
        ranks, sharding: the other ranks, under an exchange or under FSDP.
        accumulated: the earlier batches of the update.
        scale: the loss scale.
        may_count_tokens: whether the ranks may be weighed by what their losses are means over, and not by samples.

    Attributes:
        value: the weight, which is final after the last forward; None if all batches count equally.
    """

    def __init__(
        self,
        context: BatchContext,
        chooser: Chooser,
        ranks: RankSync | None,
        sharding: Sharding | None,
        accumulated: Accumulated,
        scale: float,
        *,
        may_count_tokens: bool,
    ) -> None:
        self._context = context
        self._chooser = chooser
        self._ranks = ranks
        self._sharding = sharding
        self._accumulated = accumulated
        self._scale = scale
        self._is_under_ddp = bool(context.model.wrappers)  # which takes the plain mean over the ranks

        self._samples: int | None = None
        has_other_batches = context.accumulates or ranks is not None or sharding is not None
        if has_other_batches and not self._is_under_ddp and isinstance(context.rows, Rows):
            self._samples = context.rows.size
        self._counts_tokens = may_count_tokens and not context.accumulates and self._samples is not None
        self.value: float | None = self._samples

    def gradient_request(self, on_spoiled: Callable[[BaseException], None]) -> GradientRequest:
        """Return what the update wants of the batch's gradient."""
        return GradientRequest(
            self._factor,
            estimate=self._scale * self._accumulated.relative(self._samples),
            scales_own=self._scale != 1 or self._accumulated.count > 0,
            counts_targets=self._counts_tokens,
            on_spoiled=on_spoiled,
        )

    def counting_request(self) -> GradientRequest:
        """Return the same for one of several overlapping batches, which joins ``accumulated`` after its forward."""

        def factor(returned: float | None, targets: float | None) -> float:
            settled = self._factor(returned, targets)
            self._accumulated.add(self.value)
            return settled

        return GradientRequest(factor, estimate=self._scale * self._accumulated.relative(self._samples))

    def _factor(self, returned: float | None, targets: float | None) -> float:
        """Settle the weight, given the one that the loss has ``returned``, and return the gradient's factor."""
        if returned is not None and self._is_under_ddp:
            warn(
                "the loss returns 'weight', but under DistributedDataParallel all ranks and accumulated batches "
                "count equally. To weigh them, give the engine the unwrapped model.",
                TrainingWarning,
            )
        weight = self._samples if returned is None or self._is_under_ddp else returned
        counts = {}
        if self._counts_tokens and returned is None:
            counts = self._chooser.counts(self._context, self._samples or 0, targets)

        self.value = weight
        relative_to_ranks = 1.0
        if self._sharding is not None and weight is not None:  # FSDP takes the plain mean over the ranks
            weight, self.value = self._sharding.weigh(weight, counts)
            relative_to_ranks = weight / self.value if self.value else 1.0
        if self._ranks is not None:
            self._ranks.weigh(self._accumulated.share(self.value), counts)
        return self._scale * self._accumulated.relative(self.value) * relative_to_ranks
