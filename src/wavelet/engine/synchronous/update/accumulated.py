"""The batches that ``engine.step`` has accumulated for the next update, and how much each counts, also among ranks."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor, nn

from wavelet._utils.text.warnings import TrainingWarning, warn
from wavelet.batch.rows import Rows
from wavelet.devices.shards import local, spread
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.shares import GradientRequest
from wavelet.engine.synchronous.core import EngineCore
from wavelet.exchange import Share
from wavelet.exchange.counts import REPORTED


@dataclass
class Accumulated:
    """The gradient sum of an update's batches. It is kept out of ``.grad`` between calls, safe from ``zero_grad()``.

    Args:
        count: The number of batches.
        unit: The first nonzero batch weight. Batches are weighted relative to it, so equal ones are not scaled at all.
        size: The total weight of the batches, in multiples of ``unit``.
        gradients: The weighted sum of the batches' gradients, by the id of the parameter.
        trained: The ids of the parameters that required a gradient in any of the batches.
    """

    count: int = 0
    unit: float = 0.0
    size: float = 0.0
    gradients: dict[int, Tensor | None] = field(default_factory=dict)
    trained: set[int] = field(default_factory=set)

    def relative(self, weight: float | None) -> float:
        """Return a batch's weight in multiples of ``unit``. A weight of None counts as one unit."""
        if weight is None:
            return 1.0
        unit = self.unit or weight or 1.0  # the first batch that has any weight sets the unit
        return weight / unit

    def share(self, weight: float | None = 0.0) -> Share:
        """Return the total weight of the accumulated batches and one more batch of this ``weight``."""
        unit = self.unit or weight or 1.0
        return Share(self.size + self.relative(weight), unit)

    def add(self, weight: float | None) -> None:
        """Count a batch."""
        self.size = self.size + self.relative(weight)
        self.count += 1
        if not self.unit:
            self.unit = weight or 0.0

    def pattern(self, parameters: Sequence[nn.Parameter]) -> list[bool]:
        """Return which parameters the update may have gradients for."""
        return [parameter.requires_grad or id(parameter) in self.trained for parameter in parameters]

    def give(self, parameters: Sequence[nn.Parameter]) -> None:
        """Move the sum into ``.grad``."""
        for parameter in parameters:
            parameter.grad = self.gradients.pop(id(parameter), None)

    def take(self, parameters: Sequence[nn.Parameter]) -> None:
        """Move the sum out of ``.grad``; without any batches, clear it."""
        if self.count:
            self.gradients = {id(parameter): parameter.grad for parameter in parameters}
            self.trained.update(id(parameter) for parameter in parameters if parameter.requires_grad)
        for parameter in parameters:
            parameter.grad = None

    def state_dict(self, parameters: Sequence[nn.Parameter]) -> dict[str, Any]:
        """Return the entries for the engine's state, in the form that all update rules share."""
        gradients = [self.gradients.get(id(parameter)) for parameter in parameters]
        total = [None if gradient is None else local(gradient) for gradient in gradients]
        kept = {"gradients": [], "num_folded": [self.count], "total": total, "share": list(self.share())}
        # What the user's loop has added to ``.grad`` belongs to the open update too.
        found = [None if parameter.grad is None else local(parameter.grad) for parameter in parameters]
        return {
            "position": self.count,
            "unit": self.unit,
            "trained": [id(parameter) in self.trained for parameter in parameters],
            "kept": kept | {"found": found} if self.count else kept,
        }

    @classmethod
    def from_state(cls, state: dict[str, Any], parameters: Sequence[nn.Parameter]) -> Accumulated:
        """Restore what `state_dict` returned."""
        if not state["position"]:
            return cls()
        kept = state["kept"]
        gradients = {
            id(parameter): None if saved is None else spread(saved, parameter)
            for parameter, saved in zip(parameters, kept["total"], strict=True)
        }
        for parameter, saved in zip(parameters, kept.get("found", ()), strict=False):
            parameter.grad = None if saved is None else spread(saved.clone(), parameter)
        trained_flags = state.get("trained", ())  # a state may lack them
        trained = {
            id(parameter) for parameter, was_trained in zip(parameters, trained_flags, strict=False) if was_trained
        }
        return cls(
            count=state["position"], unit=state["unit"], size=kept["share"][0], gradients=gradients, trained=trained
        )


def times(found: Sequence[tuple[Tensor, Tensor]], size: float) -> list[tuple[Tensor, Tensor]]:
    """Scale gradients for a sum that the update will divide by ``size``, unless that is zero."""
    return [(tensor, gradient if size in (0, 1) else gradient * size) for tensor, gradient in found]


class BatchWeight:
    """Weighs a batch by its samples, its tokens, or the ``"weight"`` that its loss returns.

    Args:
        accumulated: The earlier batches of the update.

    Attributes:
        value: The batch's weight, which is final after the last forward, or None if all batches count equally.
    """

    def __init__(self, core: EngineCore, context: BatchContext, accumulated: Accumulated) -> None:
        self._ranks = core.ranks
        self._sharding = core.sharding
        self._accumulated = accumulated
        self._scale = core.updater.loss_scale()
        self._is_under_ddp = bool(context.model.wrappers)  # DDP takes the unweighted mean over the ranks

        self._samples: int | None = None
        has_other_batches = context.accumulates or core.ranks is not None or core.sharding is not None
        if has_other_batches and not self._is_under_ddp and isinstance(context.rows, Rows):
            self._samples = context.rows.size
        has_plain_bits = (
            core.waves == 1 and context.tuning.switches is None and not context.tuning.asks_for_microbatches
        )
        # Whether the ranks are weighted by the counts that their losses divide by, such as tokens, and not by samples.
        self._counts_tokens = not has_plain_bits and not context.accumulates and self._samples is not None
        self.value: float | None = self._samples

    def gradient_request(
        self, on_spoiled: Callable[[BaseException], None], found: Sequence[tuple[Tensor, Tensor]]
    ) -> GradientRequest:
        """Return the request that scales the batch's gradient by its weight and by the loss scale.

        ``on_spoiled`` is called with any error that leaves a part of this batch's gradient in ``.grad`` for good.
        ``found`` has the gradients that the user's loop has added for this update, which are no part of the mean.
        """

        def scaled_like_sum() -> Iterable[tuple[Tensor, Tensor]]:
            return times(found, self._accumulated.share(self.value).size)

        return GradientRequest(
            self._factor,
            estimate=self._scale * self._accumulated.relative(self._samples),
            scales_own=self._scale != 1 or self._accumulated.count > 0,
            counts_targets=self._counts_tokens,
            on_spoiled=on_spoiled,
            found=scaled_like_sum,
        )

    def counting_request(self, on_spoiled: Callable[[BaseException], None]) -> GradientRequest:
        """Return the request for an overlapping batch, which adds its weight to ``accumulated`` after its forward."""

        def factor(returned: float | None, targets: float | None) -> float:
            settled = self._factor(returned, targets)
            self._accumulated.add(self.value)
            return settled

        estimate = self._scale * self._accumulated.relative(self._samples)
        return GradientRequest(factor, estimate, scales_own=True, on_spoiled=on_spoiled)

    def _factor(self, returned: float | None, targets: float | None) -> float:
        """Set the final weight, given any weight that the loss has ``returned``, and return the gradient's factor."""
        if returned is not None and self._is_under_ddp:
            warn(
                "the loss returns 'weight', but under DistributedDataParallel all ranks and accumulated batches "
                "count equally. To weigh them, give the engine the unwrapped model.",
                TrainingWarning,
            )
        weight = self._samples if returned is None or self._is_under_ddp else returned
        counts = {REPORTED: targets} if self._counts_tokens and returned is None and targets is not None else {}
        self.value = weight
        relative_to_ranks = 1.0
        if self._sharding is not None and weight is not None:  # FSDP takes the plain mean over the ranks
            weight, self.value = self._sharding.weigh(weight, counts)
            relative_to_ranks = weight / self.value if self.value else 1.0
        if self._ranks is not None:
            self._ranks.weigh(self._accumulated.share(self.value), counts)
        return self._scale * self._accumulated.relative(self.value) * relative_to_ranks
