"""Chooses the schedule of a batch's microbatches, or of the whole batches of one update."""

from __future__ import annotations

import math
from dataclasses import replace

import torch

from wavelet.batch import cost
from wavelet.batch.cost import elements_of
from wavelet.engine.common.options import Options
from wavelet.engine.runner.choosing.split_chooser import casts_weights
from wavelet.engine.runner.loss import arithmetic_of, is_autocast
from wavelet.engine.runner.model import Model
from wavelet.optimizations.microbatches.split import Split
from wavelet.optimizations.microbatches.verdict import Verdict
from wavelet.waves import schedules
from wavelet.waves.schedules import Schedule
from wavelet.waves.schedules.builders import Tail

_ABOUT_AS_LARGE = 0.8
"""A last microbatch of this share of the previous one's size ends its forward about when that one's backward ends."""


class Scheduler:
    """Picks a builder from `wavelet.waves.schedules`, and its numbers of waves and threads.

    Args:
        is_bounded: Whether the schedules must fit into a budget that has no room to spare.
    """

    def __init__(self, model: Model, options: Options, waves: int, *, is_cpu: bool, is_bounded: bool) -> None:
        self._model = model
        self._options = options
        self._waves = waves
        self._is_cpu = is_cpu
        # Joined microbatches are in memory together, which a budget or a given number of them is meant to prevent.
        self._may_join = options.tuning.microbatches == "auto" and not is_bounded and is_cpu

    def schedule(self, split: Split, verdict: Verdict | None, *, shares_work: bool = True) -> Schedule:
        """Choose a split's schedule. ``shares_work`` says whether weight gradients may wait for the other wave."""
        count = len(split.microbatches)
        threads = torch.get_num_threads()
        waves = self._num_waves()
        may_overlap = count > 1 and split.verdict is not None  # a forced split may do anything in its forwards
        if self._model.wrappers:  # DDP reduces in one backward, which must be autograd's own
            return schedules.layer_by_layer(count, count, threads) if may_overlap else schedules.serial(count, threads)
        joined = self._num_joined(split)
        if joined > 1:
            for_equal_waves = math.ceil(joined / waves) * waves
            chosen = schedules.layer_by_layer(count, min(count, for_equal_waves), threads, waves)
        elif waves > 1 and may_overlap:
            chosen = schedules.tick_tock(count, threads, waves, self._tail(split, shares_work=shares_work))
        elif waves > 1 and count == 1 and shares_work and self._may_split_backward(verdict):
            chosen = schedules.split_backward(threads)
        else:
            return schedules.serial(count, threads)
        return self._with_allowed_threads(chosen)

    def tick_tock(self, num_batches: int) -> Schedule:
        """Choose the order of whole batches, which are taken to be of about one size."""
        tail: Tail = "shared"
        if self._model.is_mostly_frozen():
            tail = "alone" if self._options.tuning.all_threads else "unchanged"
        return self._with_allowed_threads(schedules.tick_tock(num_batches, torch.get_num_threads(), tail=tail))

    def _num_waves(self) -> int:
        return min(self._waves, torch.get_num_threads()) if self._is_cpu else 1  # one stream overlaps nothing

    def _tail(self, split: Split, *, shares_work: bool) -> Tail:
        """Choose how the last backward of tick-tock uses the threads that become idle.

        With ``"shared"`` the idle wave computes weight gradients. With ``"alone"`` the last backward waits for the
        earlier ones, and takes all threads. With ``"unchanged"`` the threads stay idle.
        """
        if not self._model.is_mostly_frozen():
            return "shared" if shares_work else "unchanged"
        # There are hardly any weight gradients to share. Taking all threads pays unless it means a long wait.
        previous, last = (elements_of(microbatch.batch) for microbatch in split.microbatches[-2:])
        return "alone" if self._options.tuning.all_threads and last >= _ABOUT_AS_LARGE * previous else "unchanged"

    def _may_split_backward(self, verdict: Verdict | None) -> bool:
        """Whether a second wave may compute the weight gradients of a whole batch.

        That pays only if large convolutions have most of the work. The first batch of a kind tries it. If it does
        not pay or is not possible, that batch sets ``verdict.obstacle``, so that later batches do not try.
        """
        if verdict is None or verdict.obstacle is not None:
            return False
        # Under autocast a convolution reads a copy of its weight, whose gradient only autograd can pass on.
        return not self._model.is_mostly_frozen() and not is_autocast(self._model, self._options)

    def _num_joined(self, split: Split) -> int:
        """Return how many microbatches the last backward must take together to hide what the ranks send.

        Such *joined* microbatches go backward through each layer together, so that the layer's gradient is complete
        early and can be sent while the layers below compute.
        """
        verdict = split.verdict
        if (
            not self._may_join
            or verdict is None
            or verdict.evidence.cost is None
            or casts_weights(self._model, self._options, verdict)
        ):
            return 1
        per_element = verdict.evidence.cost.computed_in(arithmetic_of(self._model, self._options)).per_element
        works = [elements_of(microbatch.batch) * per_element for microbatch in split.microbatches]
        return cost.num_joined(works, split.overlapped_bytes, torch.get_num_threads())

    def _with_allowed_threads(self, schedule: Schedule) -> Schedule:
        """Under ``all_threads=False`` an action that runs alone takes no more threads than the others."""
        if self._options.tuning.all_threads:
            return schedule
        share = min(action.threads for action in schedule.actions)
        return replace(schedule, actions=tuple(action._replace(threads=share) for action in schedule.actions))
