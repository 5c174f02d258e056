"""Chooses the schedule of a batch's microbatches, or of the whole batches of one update."""

import math
from dataclasses import replace

import torch

from wavelet.batch import cost
from wavelet.batch.cost import elements_of
from wavelet.engine.common.options import Options
from wavelet.engine.runner.loss import arithmetic_of
from wavelet.engine.runner.model import Model
from wavelet.microbatches.split import Split
from wavelet.waves import schedules
from wavelet.waves.schedules import Schedule
from wavelet.waves.schedules.builders import Tail

_ABOUT_AS_LARGE = 0.8
"""A last microbatch of this share of the previous one's size ends its forward about when that one's backward ends."""


class Scheduler:
    """Picks a builder from `wavelet.waves.schedules`, and its numbers of waves and threads."""

    def __init__(self, model: Model, options: Options, waves: int) -> None:
        self._model = model
        self._options = options
        self._waves = waves

    def schedule(self, split: Split, overlapped_bytes: int = 0, *, shares_work: bool = True) -> Schedule:
        """Choose a split's schedule. If its microbatches get only one wave, the schedule's ``reason`` may say why.

        Args:
            overlapped_bytes: The gradient bytes that the ranks can send during the last backward.
            shares_work: Whether weight gradients may wait for the other wave, as they may without a tight budget.
        """
        count, threads = len(split.microbatches), torch.get_num_threads()
        if split.finding is None:  # a forced split may do anything in its forwards
            return schedules.serial(count, threads)
        obstacle = self._against_second_wave(split, is_for_speed=shares_work)
        waves = 1 if obstacle else min(self._waves, threads)
        joined = self._num_joined(split, overlapped_bytes)
        if joined > 1:
            for_equal_waves = math.ceil(joined / waves) * waves
            chosen = schedules.layer_by_layer(count, min(count, for_equal_waves), threads, waves)
        elif waves > 1:
            chosen = schedules.tick_tock(count, threads, waves, self._tail(split, shares_work=shares_work))
        else:
            return replace(schedules.serial(count, threads), reason=obstacle)
        return self._with_allowed_threads(chosen)

    def tick_tock(self, num_batches: int) -> Schedule:
        """Choose the order of whole batches, which are taken to be of about one size."""
        tail: Tail = "shared"
        if self._model.is_mostly_frozen():
            tail = "alone" if self._options.tuning.all_threads else "unchanged"
        return self._with_allowed_threads(schedules.tick_tock(num_batches, torch.get_num_threads(), tail=tail))

    def _against_second_wave(self, split: Split, *, is_for_speed: bool) -> str:
        if self._model.device.type != "cpu":
            return "a GPU runs the microbatches of a batch on one stream"
        if is_for_speed and not self._options.tuning.forces_microbatches and split.has_dominant_sample():
            return "one sample has most of the work"
        return self._model.against_second_wave()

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

    def _num_joined(self, split: Split, overlapped_bytes: int) -> int:
        """Return how many microbatches the last backward must take together to hide what the ranks send.

        Such *joined* microbatches go backward through each layer together, so that the layer's gradient is complete
        early and can be sent while the layers below compute.
        """
        assert split.finding is not None
        assert split.finding.cost is not None
        arithmetic = arithmetic_of(self._model, self._options)
        # Joined microbatches are in memory together, which a given number of them is meant to prevent.
        if not overlapped_bytes or self._options.tuning.microbatches != "auto" or self._model.communicates:
            return 1
        if arithmetic is None or arithmetic.casts_weights:  # each would hold its own 16-bit copy of the weights
            return 1
        per_element = split.finding.cost.computed_in(arithmetic).per_element
        works = [elements_of(microbatch.batch) * per_element for microbatch in split.microbatches]
        return cost.num_joined(works, overlapped_bytes, torch.get_num_threads())

    def _with_allowed_threads(self, schedule: Schedule) -> Schedule:
        """Under ``all_threads=False`` an action that runs alone takes no more threads than the others."""
        if self._options.tuning.all_threads:
            return schedule
        share = min(action.threads for action in schedule.actions)
        return replace(schedule, actions=tuple(action._replace(threads=share) for action in schedule.actions))
