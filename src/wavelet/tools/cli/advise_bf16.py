"""What `wavelet advise` adds where bf16 is fast: the losses of its systems, and its advice on bf16 autocast."""

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from statistics import fmean
from typing import Any

from wavelet.jobs import Job
from wavelet.jobs.loops import Loop, PlainLoop
from wavelet.tools.bench.bf16 import in_bf16
from wavelet.tools.cli.options import first_batches
from wavelet.tools.cli.tradeoff import copy_of
from wavelet.waves.schedules import Schedule

_NUM_LOSSES = 12
"""A round has at least so many steps, with its warm-up."""

MakeLoop = Callable[..., AbstractContextManager[Loop]]


class FirstLosses:
    """Notes the losses of each system's first steps. All systems start from the same weights, on the same batches."""

    def __init__(self) -> None:
        self._losses: dict[Any, list[float]] = {}

    def noting(self, system: Any, make: MakeLoop) -> Callable[..., AbstractContextManager[_NotingLoop]]:
        """Return a factory whose loops note their losses as those of ``system``."""

        @contextmanager
        def make_noting(*arguments: Any) -> Iterator[_NotingLoop]:
            self._losses[system] = []
            with make(*arguments) as loop:
                yield _NotingLoop(loop, self._losses[system])

        return make_noting

    def means(self) -> dict[Any, float]:
        """Return each system's mean loss."""
        return {system: fmean(losses) for system, losses in self._losses.items()}


class _NotingLoop:
    def __init__(self, loop: Loop, losses: list[float]) -> None:
        self._loop = loop
        self._losses = losses
        self.drain = loop.drain

    def step(self, batch: Any) -> None:
        read_loss = self._loop.step(batch)
        if len(self._losses) < _NUM_LOSSES:
            self._losses.append(read_loss())


def why_not_bf16(job: Job) -> str | None:
    """Return a sentence with the error of a plain step under bf16 autocast, or None if that step works."""
    with copy_of(job) as copied:
        try:
            PlainLoop(in_bf16(copied)).step(first_batches(job, 1)[0])
        except Exception as error:  # the job's own code may raise anything, as ``numpy()`` does for bfloat16
            reason = f"{type(error).__name__}: {error}".splitlines()[0]
            return f"bf16 was not measured, since the plain loop fails under its autocast with {reason}"
    return None


def judge_bf16(
    gains: tuple[float, float], losses: dict[Any, float], schedule: Schedule, *, best_float32: float, worth_it: float
) -> str:
    """Return the advice on bf16 in words. All speeds are relative to the plain loop in float32.

    Args:
        gains: The speeds of the plain loop and of the default under bf16 autocast.
        losses: The mean loss of each system.
        schedule: The schedule that the default ran under bf16 autocast.
        best_float32: The speed of the system that is recommended in float32.
        worth_it: The smallest speedup that counts.
    """
    plain, default = gains
    if math.isfinite(losses["plain"]) and not math.isfinite(losses["plain-bf16"]):
        return "Keep float32: under bf16 autocast, the plain loop's loss is not finite."
    measured = (
        f"Under bf16 autocast, the plain loop has {plain:.2f} × its speed in float32, and the default {default:.2f} ×."
    )
    default_pays = schedule.is_optimized and default >= worth_it * plain
    if (default if default_pays else plain) < worth_it * best_float32:
        return f"{measured} That gains nothing over the advice above, so keep float32."
    if default_pays:
        use = "the default with autocast=torch.bfloat16"
    else:
        use = "the plain loop under torch.autocast('cpu', torch.bfloat16)"
    return (
        f"{measured} bf16 changes the arithmetic, with or without Wavelet: the plain loop's loss is "
        f"{losses['plain-bf16']:.4g} in bf16 and {losses['plain']:.4g} in float32, and so few steps do not show "
        f"whether a whole run learns as well. If it does, use {use}."
    )
