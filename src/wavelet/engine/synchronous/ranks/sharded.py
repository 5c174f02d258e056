"""Runs batches under FSDP2, where every forward communicates, so all ranks must run the same forwards and backwards.

1. By default the batch stays whole, with the fast kernels, and FSDP2 works as it does without Wavelet.
2. With a number of ``microbatches`` the weights are gathered once, each rank runs its own microbatches, and the
   gradient is reduce-scattered once.
3. Under a budget the batch stays whole, and the weights are never all gathered at once. What does not fit runs as
   microbatches inside each FSDP unit.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext

import torch

from wavelet._utils._torch.wrappers import can_gather, kept_gathered, reduce_gathered, reduces_each_backward
from wavelet.budget.plan import BudgetError
from wavelet.engine.common.options import Options
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.peers import Peers
from wavelet.exchange.counts import agreed, offer
from wavelet.exchange.transport.fsdp import sum_over_shards


class Sharding:
    """The collectives with which the ranks of a sharded model agree."""

    def __init__(self, model: Model) -> None:
        self._shard = next(parameter for parameter in model.parameters if hasattr(parameter, "device_mesh"))

    def peers(self, context: BatchContext, options: Options, on_begin: Callable[[], None] | None) -> ShardedPeers:
        """Return the hooks through which one batch communicates."""
        return ShardedPeers(self, context.model, options, on_begin)

    def on_any_rank(self, flag: bool) -> bool:
        """Return whether ``flag`` is true on any rank. This is a collective, so all ranks must call it."""
        return bool(sum_over_shards(torch.tensor(float(flag)), self._shard))

    def weigh(self, weight: float, counts: dict[str, float]) -> tuple[float, float]:
        """Return the loss weight of this rank's batch, and the mean loss weight over the ranks. This is a collective.

        Args:
            weight: The loss weight to use if the ranks have no count in common.
            counts: The counts that this rank's loss may be a mean over, such as its target tokens, by name. If all
                ranks have a count of the same name, each rank's own value of that count is its loss weight.
        """
        offered = offer(counts)
        sums = sum_over_shards(torch.cat([offered.new_tensor([weight, 1]), offered]), self._shard)
        total, num_ranks = sums[:2].tolist()
        weight, total = agreed(offered, sums[2:], num_ranks) or (weight, total)
        return weight, total / num_ranks


class ShardedPeers(Peers):
    """Keeps the ranks of an FSDP2 model in step during one batch."""

    def __init__(self, sharding: Sharding, model: Model, options: Options, on_begin: Callable[[], None] | None) -> None:
        super().__init__(on_begin)
        self._sharding = sharding
        self._model = model
        self._options = options

    @contextmanager
    def batch(self) -> Iterator[None]:
        module, is_bounded = self._model.module, self._options.memory_limit is not None
        if is_bounded and not reduces_each_backward(module):
            raise ValueError(
                "under a budget FSDP2 must reduce the gradient in every backward, since it would otherwise hold "
                "all of it: leave set_requires_gradient_sync(False) out."
            )
        splits = self._options.tuning.forces_microbatches and not is_bounded
        if not splits or not can_gather(module):
            with kept_gathered(module) if splits else nullcontext():  # or each microbatch would gather again
                yield
            return
        self.begin()  # it may move earlier gradients into the shards' ``.grad``, which gathering hides
        with self._model.gathered():
            yield
            reduce_gathered(module)

    @contextmanager
    def planning(self) -> Iterator[None]:
        """Each rank plans by itself, and none starts unless all can."""
        try:
            yield
        except Exception:
            self._sharding.on_any_rank(True)
            raise
        if self._sharding.on_any_rank(False):
            raise BudgetError("another rank could not plan its batch within the budget; its error says why.")
