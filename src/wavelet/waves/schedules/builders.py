"""Builds the schedules of the default, synchronous rule, which run on the user's own model."""

from collections.abc import Sequence
from functools import lru_cache
from typing import Literal

from wavelet.waves.schedules.schedule import Action, Schedule

Tail = Literal["shared", "alone", "unchanged"]


@lru_cache
def serial(microbatches: int, threads: int) -> Schedule:
    """Run each forward and then its backward on the caller's thread, with all intra-op threads."""
    pairs = ((Action("forward", index, threads), Action("backward", index, threads)) for index in range(microbatches))
    return Schedule("serial", microbatches, 1, tuple(action for pair in pairs for action in pair))


@lru_cache
def tick_tock(microbatches: int, threads: int, waves: int = 2, tail: Tail = "shared") -> Schedule:
    """Run each forward beside the backwards before it, with at most ``waves`` microbatches in memory.

        tick-wave | forward 1 | backward 1 | forward 3  | backward 3 |
        tock-wave             | forward 2  | backward 2 | forward 4  | backward 4 |

    The first forward runs alone and takes all threads. ``tail`` says how the last backward uses the threads that
    become idle:

    - ``"shared"``: The previous microbatch's wave computes weight gradients for the last backward.
    - ``"alone"``: The last backward waits for the earlier backwards, and then takes all threads. This suits frozen
      weights, where a backward takes about as long as a forward.
    - ``"unchanged"``: The last backward keeps one wave's share of the threads, and the other threads stay idle.

    `wavelet.waves.executor` runs this schedule. For whole batches, `wavelet.engine.synchronous.overlap.overlapper`
    chooses it, and `wavelet.waves.overlap.valley` keeps each forward within the memory that the backward frees. The
    Wavelet paper also overlaps across updates, which `wavelet.waves.rules.neighbour` implements.
    """
    waves, last = min(waves, microbatches), microbatches - 1
    share = max(1, threads // waves)
    actions = []
    for index in range(microbatches):
        # Once all waves are in use, a forward waits for the backward of its wave's previous microbatch.
        actions.append(Action("forward", index, share if index else threads, after=(index - waves,) * (index >= waves)))
        if index < last:
            actions.append(Action("backward", index, share, index % waves))
    if tail == "shared":
        actions.append(Action("weights", last, share, (last - 1) % waves))
    actions.append(
        Action("backward", last, threads, after=tuple(range(last)))
        if tail == "alone"
        else Action("backward", last, share)
    )
    return Schedule("tick-tock", microbatches, waves, tuple(actions))


def over_batches(schedule: Schedule, batches: int) -> Schedule:
    """Return the schedule that is reported for each batch after ``batches`` unsplit batches have overlapped.

    ``schedule`` is the one that ran, whose actions treat each batch as a microbatch.
    """
    if batches < 2:
        return Schedule("serial")
    return Schedule("tick-tock", 1, 2, schedule.actions, batches=batches)


def recomputation(microbatches: int, threads: int, waves: int) -> Schedule:
    """Recompute each microbatch of a module. With two waves, this overlaps the previous microbatch's backward."""
    return tick_tock(microbatches, threads, waves, "alone") if waves > 1 else serial(microbatches, threads)


def inside_modules(calls: Sequence[tuple[str, Schedule]], threads: int, *, sharded: bool) -> Schedule:
    """Run all microbatches forward through each module in turn, and then backward through the modules in reverse.

    ``calls`` holds each module's name and its `recomputation` schedule. In a ``sharded`` model, the microbatches pass
    through an FSDP2 unit while it is gathered, which is the paper's model-parallel schedule.
    """
    actions = [Action("forward", i, threads, module=name) for name, call in calls for i in range(call.microbatches)]
    actions += [action._replace(module=name) for name, call in reversed(calls) for action in call.actions]
    count, waves = max(call.microbatches for _, call in calls), max(call.waves for _, call in calls)
    return Schedule("model parallel" if sharded else "inside modules", count, waves, tuple(actions))


@lru_cache
def layer_by_layer(microbatches: int, joined: int, threads: int, waves: int = 1) -> Schedule:
    """Run the forwards of the last ``joined`` microbatches, and then take them backward through each layer together.

    A layer's gradient is then complete early, and travels to the other ranks while the layers below compute. Each wave
    takes an equal number of these microbatches. The ones before them run as usual.
    """
    first, waves = microbatches - joined, min(waves, joined)
    usual = tick_tock(microbatches, threads, waves) if waves > 1 else serial(microbatches, threads)
    # Keep the forward and backward of each earlier microbatch, and the forward of the first joined microbatch.
    actions = list(usual.actions[: 2 * first + 1])
    actions += [
        Action("forward", index, threads, after=tuple(range(first))) for index in range(first + 1, microbatches)
    ]
    for wave in range(waves):
        *joins, last = range(first + wave * joined // waves, first + (wave + 1) * joined // waves)
        runs_on = wave if wave < waves - 1 else None  # the last wave runs on the caller's thread
        actions.append(Action("backward", last, max(1, threads // waves), runs_on, joins=tuple(joins)))
    return Schedule("layer by layer", microbatches, waves, tuple(actions))
