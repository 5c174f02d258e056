"""Predicts from a batch's own size and padding whether skipping pays for that batch.

A check measures what holds for all batches of a kind: the cost of a forward, and the share of a real token's
products that is still computed. For example, if that share is 0.8, a batch that is half padding computes 0.4.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from wavelet.batch import cost
from wavelet.batch.arithmetic import Arithmetic
from wavelet.batch.layouts import Padding
from wavelet.batch.rows import fields_of
from wavelet.optimizations.skipping.verdict import SkipVerdict

MAX_COMPUTED = 0.95
"""The share of the linear layers' work above which packing and unpacking cost more than skipping saves."""


class SkippingGain(NamedTuple):
    """What one batch would gain from skipping.

    Args:
        padding: Returns the batch's padding, for which the host may have to wait for a GPU.
        verdict: What the checks have measured for this kind of batch: the cost of a forward, and the share of a real
            token's products that is still computed.
        counts_host_time: Whether skipping must save more than its Python code takes. That is not so under a tight
            budget, which gains memory, or on a GPU, which has a cost model of its own.
        arithmetic: How a CPU computes the products; None on a GPU.
    """

    batch: Any
    padding: Callable[[], Padding]
    verdict: SkipVerdict
    counts_host_time: bool
    arithmetic: Arithmetic | None

    @property
    def shows_lengths(self) -> bool:
        """Whether the batch has a matrix, unlike one whose texts the loss tokenizes."""
        return any(field.dim() > 1 for field in fields_of(self.batch).values())

    def real_share(self) -> float:
        """Return the share of the batch's tokens that are not known to be padding."""
        return self.padding().real_share()

    def is_large(self) -> bool:
        """Whether the batch has enough work to gain if it has much padding, as far as that is known."""
        forward = self.verdict.forward
        if forward is None or self.counts_host_time:
            return self._pays_for_host(cost.LEAST_COMPUTED)
        return cost.is_large(forward.per_element * cost.elements_of(self.batch), 1)

    def is_enough(self) -> bool:
        """Whether the batch saves enough to begin skipping, which costs an audit."""
        return self._computed() < MAX_COMPUTED and self.pays()

    def pays(self) -> bool:
        """Whether the batch saves at least the host's time."""
        return not self.counts_host_time or self._pays_for_host(self._computed())

    def _computed(self) -> float:
        real_share = 1.0 if self.verdict.ignores_padding else self.real_share()
        return min(1.0, self.verdict.products_per_token * real_share)

    def _pays_for_host(self, computed: float) -> bool:
        if self.verdict.forward is None:
            return True
        forward = self.verdict.forward.computed_in(self.arithmetic)
        threads = cost.wave_threads(is_on_gpu=False)
        return forward.pays_to_skip(cost.elements_of(self.batch), computed, threads)
