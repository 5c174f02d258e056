"""Microbatches over FSDP2: the weights are gathered once per batch, and its gradient is reduce-scattered once.

That holds all weights and gradients, and fewer activations. Where it would take more memory than FSDP2 does alone, the
batch stays whole, so all of its samples pass through each partition while that is loaded.
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import asdict, dataclass, replace
from typing import Any

import torch
from torch import Tensor

from wavelet import schedules
from wavelet._torch.wrappers import can_gather, kept_gathered, reduce_gathered
from wavelet.exchange.counts import agreed, offer
from wavelet.exchange.transport.fsdp import sum_over_shards
from wavelet.in_place.chooser import Choice
from wavelet.in_place.gradient import BatchGradient, Demand
from wavelet.in_place.runner import Runner
from wavelet.microbatches.check import elements_of
from wavelet.microbatches.splitter import Split
from wavelet.microbatches.verification import Retry
from wavelet.waves.graph import Graph

_TOO_LARGE = "FSDP's gathered weights would take more memory than microbatches save"
_SAVED = 0.75
"""The part of the activations that microbatches are expected to save, before they are known."""


@dataclass
class Gathering:
    """What decides whether the next batch gathers.

    Args:
        per_element: the bytes of activations for each element of a batch, as a whole one has shown.
        largest: the elements of this rank's largest batch so far.
        wait: how many batches stay whole before the ranks try again; the same on all of them.
        failures: how many attempts in a row have failed.
        reason: why the last one did.
    """

    per_element: float = 0.0
    largest: int = 0
    wait: int = 1
    failures: int = 0
    reason: str = "under FSDP the first batch runs whole, which shows how much memory microbatches would save"


class ShardedRunner(Runner):
    """Runs the batches of a sharded model. The ranks decide together whether to gather, and then split on their own."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._gathering = Gathering()
        self._shard = next(each for each in self._model.parameters if hasattr(each, "device_mesh"))

    def choose(self, batch: Any, *, is_last: bool, accumulates: bool) -> Choice:
        """Choose how the batch runs if the ranks do not gather."""
        if not self._may_gather():
            return super().choose(batch, is_last=is_last, accumulates=accumulates)
        self._model.refresh()
        if self._model.device.type == "cpu":
            self._reuse.start(self._model.parameters)
        return self._whole(batch)

    def run(self, batch: Any, choice: Choice, demand: Demand) -> BatchGradient:
        if not self._may_gather():
            with nullcontext() if choice.split.is_whole else kept_gathered(self._model.module):
                return super().run(batch, choice, demand)
        known, is_asked = self._gathering, self._options.tuning.microbatches != "auto"
        known.largest = max(known.largest, elements_of(batch))
        if known.wait and not is_asked:
            known.wait -= 1
        elif is_asked or self._agree("" if self._fits((1 - _SAVED) * known.largest) else _TOO_LARGE):
            with self._model.gathered():
                choice = self.chooser.choose(batch, Retry())
                if is_asked or self._agree(self._objection(choice)):
                    known.failures, gradient = 0, super().run(batch, choice, demand)
                    reduce_gathered(self._model.module)
                    return gradient

        def inspect(loss: Tensor) -> None:
            known.per_element = Graph(loss).activation_bytes() / max(1, elements_of(batch))

        return super().run(batch, self._whole(batch), demand if known.wait else replace(demand, inspect=inspect))

    def weigh(self, weight: float, counts: dict[str, float]) -> tuple[float, float]:
        """Return what this rank's batch weighs, and the ranks' mean of that. A common count replaces ``weight``."""
        offered = offer(counts)
        sums = sum_over_shards(torch.cat([offered.new_tensor([weight, 1]), offered]), self._shard)
        total, num_ranks = sums[:2].tolist()
        weight, total = agreed(offered, sums[2:], num_ranks) or (weight, total)
        return weight, total / num_ranks

    def state_dict(self) -> dict[str, Any]:
        state = super().state_dict()
        state["in_place"]["gathering"] = asdict(self._gathering)
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._gathering = Gathering(**(state.get("in_place") or {}).get("gathering", {}))

    def _may_gather(self) -> bool:
        """On a GPU FSDP2 communicates beside the computation, which gathering would give up."""
        count = self._options.tuning.microbatches
        is_wanted = self._model.device.type == "cpu" if count == "auto" else count > 1
        return is_wanted and self.released is None and can_gather(self._model.module)

    def _whole(self, batch: Any) -> Choice:
        return Choice(Split.whole(batch, self._gathering.reason), schedules.serial(1, torch.get_num_threads()))

    def _fits(self, elements: float) -> bool:
        """Whether all weights, their gradients and so many elements' activations fit in the largest batch's memory."""
        held = sum(each.numel() * each.element_size() * (1 + each.requires_grad) for each in self._model.parameters)
        return held <= self._gathering.per_element * (self._gathering.largest - elements)

    def _objection(self, choice: Choice) -> str:
        sizes = sorted(elements_of(each.batch) for each in choice.split.microbatches)
        if self._fits(sum(sizes[-choice.schedule.waves :])):
            return ""
        return choice.split.reason if choice.split.is_whole else _TOO_LARGE

    def _agree(self, objection: str) -> bool:
        """Whether no rank objects. Otherwise they wait for longer each time, since an attempt may gather in vain."""
        if not sum_over_shards(torch.tensor(float(bool(objection))), self._shard):
            return True
        known = self._gathering
        known.reason = objection or "another rank keeps its batch whole under FSDP"
        known.wait, known.failures = 4**known.failures - 1, known.failures + 1
        return False
