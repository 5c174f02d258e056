"""Builds the memory `Profile` of a planned batch, and the `BudgetError` for a batch that does not fit."""

from __future__ import annotations

from dataclasses import replace
from functools import reduce

from wavelet.batch.shapes import shapes_in
from wavelet.devices import num_samples
from wavelet.engine.runner.budget.fitting import Fitting
from wavelet.engine.runner.budget.resting import Resting
from wavelet.optimizations.microbatches.split import Split
from wavelet.waves.memory.costs import one_wave_bytes
from wavelet.waves.memory.footprint import elements
from wavelet.waves.memory.plan import BudgetError, Plan, at_least
from wavelet.waves.memory.profile import Profile, Timing
from wavelet.waves.memory.recorders import BlockBytes


def profile_of(
    split: Split,
    fitting: Fitting,
    recomputed: int,
    resting: Resting,
    held: int,
    *,
    device: str,
    waves: int,
    given: Plan | None,
) -> Profile:
    """Return a profile with the maximum memory of the batch's microbatches at each block, and their mean time.

    Args:
        split, fitting, recomputed: The microbatches, their measurements, and the number of recomputed blocks.
        resting, held: The memory besides activations, and the bytes of the batch itself.
        device, waves: The name of the device, and the number of waves that the timing is listed under.
        given: The plan that the user has passed, or None.
    """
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
        device=device,
        blocks=footprint.blocks,
        paths=tuple(filter(None, footprint.paths)),
        bytes=block_bytes,
        timings={waves: Timing(fitting.threads, seconds)},
        samples=mean_samples,
        shapes=tuple(dict.fromkeys(shapes)),
        batch_bytes=given.profile.batch_bytes if given else held,
        parameter_bytes=resting.parameters,
        gradient_bytes=resting.gradients,
        buffer_bytes=resting.buffers,
        optimizer_bytes=resting.optimizer,
        library_bytes=resting.library,
        exchange_bytes=resting.exchange,
    )


def too_small(profile: Profile, resting: Resting, split: Split, recomputed: int) -> BudgetError:
    """Return the error for a batch that does not fit, which names the smallest budget that would suffice."""
    needed = one_wave_bytes(profile)
    recomputation = f"This is with {recomputed} blocks recomputed" if recomputed else "No block can be recomputed"
    if resting.update >= profile.peak:
        consumer = "the optimizer step"
        cause = "Adam, AdamW and SGD need no temporaries with fused=True"
    elif split.is_whole:
        consumer = "one wave alone"
        cause = f"The batch stays whole because {split.reason}. {recomputation}"
    else:
        consumer = "one wave alone"
        cause = f"The microbatches are as small as they may be. {recomputation}"
    held = "Weights, gradients and optimizer state" if resting.optimizer else "Weights and gradients"
    return BudgetError(
        f"the budget is too small. {held} take {at_least(resting.total)}, and {consumer} needs {at_least(needed)}: "
        f"allow at least {at_least(resting.total + needed)}, or more if later samples are longer. {cause}."
    )
