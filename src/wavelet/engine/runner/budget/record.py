"""Keeping `engine.plan` up to date: it describes the batch that has taken the most memory so far."""

import mmap
from dataclasses import replace
from functools import reduce

import torch

from wavelet.batch.shapes import shapes_in
from wavelet.budget.costs import one_wave_bytes, predict
from wavelet.budget.footprint import elements
from wavelet.budget.interlock import Interlock
from wavelet.budget.plan import Plan
from wavelet.budget.profile import Profile, Timing, model_print
from wavelet.budget.recorders import BlockBytes
from wavelet.devices import num_samples
from wavelet.devices.available_memory import resident_bytes
from wavelet.devices.batches import parts_of
from wavelet.engine.runner.budget.fitting import Fitting
from wavelet.engine.runner.budget.resting import Resting
from wavelet.engine.runner.budget.room import BatchMemory, Room
from wavelet.engine.runner.model import Model
from wavelet.microbatches.split import Split

_ALLOWANCE = 128 * 2**20
"""The bytes reserved for kernels that are yet to be loaded, and for the buffers of BLAS and of the profiler."""
_FRAGMENTATION_DIVISOR = 8
"""Heap fragmentation is estimated as the allocated bytes divided by this number."""


class PlanRecord:
    """Maintains the public `Plan` from the plans of the individual batches.

    Args:
        accumulate: The number of batches per update.
        given_plan: The plan that the user has passed in place of a budget, or None.

    Attributes:
        plan: The user's plan until a batch exceeds it, and otherwise the plan of the largest batch so far.
    """

    def __init__(self, model: Model, room: Room, waves: int, accumulate: int, given_plan: Plan | None) -> None:
        self._model = model
        self._room = room
        self._waves = waves
        self._accumulate = accumulate
        self._given_plan = given_plan
        self._baseline: int | None = None  # the process's other memory
        self.plan = given_plan

    def measure_baseline(self, resting: Resting) -> None:
        """Measure the process's resident memory apart from the model's tensors. This runs once, and only on a CPU."""
        if self._baseline is not None:
            return
        self._baseline = 0
        if self._model.device.type != "cpu":
            return
        for parameter in self._model.parameters:  # weights in a mapped file are resident only once they have been read
            for part in parts_of(parameter):
                _read_pages(part)
        self._baseline = max(0, resident_bytes() - resting.parameters - resting.buffers) + _ALLOWANCE

    def profile_of(self, split: Split, fitting: Fitting, recomputed: int, memory: BatchMemory) -> Profile:
        """Return a profile with the maximum memory of the batch's microbatches at each block, and their mean time.

        ``fitting`` holds the measurements of the microbatches, and ``recomputed`` is the number of recomputed blocks.
        """
        resting, given = memory.resting, self._given_plan
        footprint = fitting.footprint(recomputed)
        shapes = [shapes_in(microbatch.batch) for microbatch in split.microbatches]
        block_bytes = reduce(BlockBytes.most, fitting.bounds(split, recomputed))
        if not given:  # the temporaries of the optimizer step take the place of the activations
            block_bytes = replace(block_bytes, turn=max(block_bytes.turn, resting.update))
        total_samples = sum(len(microbatch.rows) or num_samples(microbatch.batch) for microbatch in split.microbatches)
        mean_samples = round(total_samples / len(shapes))
        share_of_batch = mean_samples / total_samples if total_samples else 1
        seconds = footprint.seconds(sum(map(elements, shapes)) * share_of_batch)
        return Profile(
            model="",
            device=self._model.device.type,
            blocks=footprint.blocks,
            paths=tuple(filter(None, footprint.paths)),
            bytes=block_bytes,
            timings={self._waves: Timing(fitting.threads, seconds)},
            samples=mean_samples,
            shapes=tuple(dict.fromkeys(shapes)),
            batch_bytes=given.profile.batch_bytes if given else memory.batch,
            parameter_bytes=resting.parameters,
            gradient_bytes=resting.gradients,
            buffer_bytes=resting.buffers,
            optimizer_bytes=resting.optimizer,
            library_bytes=resting.library,
            exchange_bytes=resting.exchange,
        )

    def note(
        self, profile: Profile, interlock: Interlock, memory: BatchMemory, most_held: int, count: int, *, is_timed: bool
    ) -> None:
        """Record that a batch of ``count`` microbatches may hold ``most_held`` bytes, and update `plan` if need be.

        ``is_timed`` says whether the times in ``profile`` can predict a speed. Otherwise the plan's speed is 0.
        """
        self._room.last_bytes = most_held
        one_wave = one_wave_bytes(profile)
        beside_activations = one_wave - profile.peak
        peak = most_held + beside_activations
        if self._outgrows_plan(peak, one_wave, memory.resting):
            speed = predict(profile, interlock, "synchronous", count) if is_timed else 0.0
            step_budget = int(self._room.allowed(profile, memory)) + beside_activations
            self._publish(profile, interlock, memory.resting, peak, step_budget, speed)

    def _outgrows_plan(self, peak: int, one_wave: int, resting: Resting) -> bool:
        """Whether `plan` no longer describes the largest batch. A given one stays unless it is exceeded."""
        if self.plan is None or peak > self.plan.peak_step_bytes:
            return True
        if self.plan is self._given_plan:
            return False
        return resting.total != self.plan.resting_bytes or one_wave > self.plan.one_wave_step_bytes

    def _publish(
        self, profile: Profile, interlock: Interlock, resting: Resting, peak: int, step_budget: int, speed: float
    ) -> None:
        total = resting.total + step_budget
        earlier_peak = 0 if self.plan is None else self.plan.peak_step_bytes
        self.plan = Plan(
            self._waves,
            "synchronous",
            self._accumulate,
            interlock,
            total,
            resting.total,
            one_wave_bytes(profile),
            min(max(peak, earlier_peak), step_budget),
            speed,
            None,
            replace(profile, model=model_print(self._model.module)),
            self._baseline + total // _FRAGMENTATION_DIVISOR if self._baseline else 0,
        )


def _read_pages(tensor: torch.Tensor) -> None:
    """Read a byte in each page of a dense tensor's memory, whatever its dtype is."""
    if tensor.is_cpu:
        memory = torch.empty(0, dtype=torch.uint8, device="cpu").set_(tensor.untyped_storage())
        memory[:: mmap.PAGESIZE].sum()
