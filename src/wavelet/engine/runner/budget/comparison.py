"""Compares the whole loss and its gradient with the plain loop's, before microbatches run inside modules.

A module's own check sees its outputs. It does not see what the forward leaves elsewhere, such as a mean in a global
dict, of which the loss would get the last microbatch's.

1. A few samples, which fit, run as in the plain loop and with microbatches inside the modules.
2. The whole batch does not fit in the plain loop. It runs with two different sets of microbatches, which must not
   matter. That also covers a loss that needs all samples, and a path that only one of them takes.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

from torch import nn

from wavelet.engine.runner.budget.meter import LossAndGradient, Meter, may_be_due_to_samples
from wavelet.engine.runner.inside.history import ModuleHistory
from wavelet.engine.runner.inside.modules import InsideModules, PlanAgain
from wavelet.microbatches.independence import relative_difference

_TOLERANCE_FACTOR = 10
"""A loss that couples its samples magnifies their rounding, as by a temperature, which a module's check does not."""
_MAX_DIFFERENCE = 0.25
"""The cap on that tolerance, which only 16 bits reach."""
_DRIFT_FACTOR = 4
"""A loss may differ from call to call by itself. Microbatches are blamed for a difference of this many times that."""

_Trial = Callable[[], LossAndGradient | None]
"""Rehearses a forward and a backward. The result is None if the loss raises."""


class FewSamples(NamedTuple):
    """A part of a batch that fits in the plain loop, under the context ``saving``."""

    batch: Any
    saving: Callable[[], AbstractContextManager[None]]


class Verdict(NamedTuple):
    """What a comparison has found.

    Args:
        changing: The names of the modules whose microbatches change the result.
        refused: The reason of each module that has failed its own checks meanwhile, by its name.
        is_conclusive: Whether anything could be compared. A loss of zero shows nothing.
    """

    changing: Sequence[str]
    refused: dict[str, str]
    is_conclusive: bool


@dataclass
class LossComparison:
    """The comparison for one plan. It leaves the plan's history as it is, so later microbatches do not depend on it.

    Args:
        inside, recomputed: The plan's microbatches inside modules, and its recomputed blocks.
    """

    meter: Meter
    inside: InsideModules
    recomputed: Sequence[nn.Module]

    def __post_init__(self) -> None:
        self._used = list(self.inside.history.used())
        self._scratch = ModuleHistory.from_state(self.inside.history.state_dict())

    def run(self, batch: Any, few: FewSamples | None) -> Verdict:
        """Compare ``few`` samples if there are any, and then the whole ``batch``."""
        is_conclusive = False
        if few is not None:
            for_few: dict[str, str] = {}
            in_parts = partial(self._in_parts, few.batch, for_few)
            differs = _differs(partial(in_parts, self._used), partial(self._trial, few.batch, few.saving, None))
            # A module may be refused merely for so few samples, as for a list that has one entry for each by chance.
            is_conclusive = differs is not None and not for_few
            if differs and is_conclusive:
                return Verdict(self._blamed(in_parts), {}, is_conclusive)
        refused: dict[str, str] = {}
        in_parts = partial(self._in_parts, batch, refused)
        differs = _differs(partial(in_parts, self._used), partial(in_parts, ()))
        changing = self._blamed(in_parts) if differs and not refused else []
        return Verdict(changing, refused, is_conclusive or differs is not None)

    def _blamed(self, in_parts: Callable[[Collection[str]], LossAndGradient | None]) -> list[str]:
        """Return the modules for which it matters how they are split, or all if that is so for none by itself."""
        suspects = self._used if len(self._used) > 1 else []
        return [name for name in suspects if _differs(partial(in_parts, [name]), partial(in_parts, ()))] or self._used

    def _in_parts(self, batch: Any, refused: dict[str, str], regrouped: Collection[str]) -> LossAndGradient | None:
        """Run a trial with other microbatches in the ``regrouped`` modules, and add to ``refused`` those that fail."""
        if refused:
            return None
        known = self.inside.history.refused
        # Each module's check runs again, as it will in the first real forward, since the loss may see its effects.
        history = replace(self._scratch, refused=dict(known), checked=set())
        request = replace(self.inside.request, overlaps=False)  # another thread would draw real random numbers
        inside = replace(self.inside, history=history, request=request, may_stop=True, regrouped=regrouped)
        outcome = self._trial(batch, nullcontext, inside)
        refused |= {name: reason for name, reason in history.refused.items() if name not in known}
        return outcome

    def _trial(
        self, batch: Any, saving: Callable[[], AbstractContextManager[None]], inside: InsideModules | None
    ) -> LossAndGradient | None:
        try:
            with saving() if inside is None else self.meter.recomputing(self.recomputed):
                return self.meter.outcome(batch, inside)
        except PlanAgain:
            return None
        except Exception as error:
            if not may_be_due_to_samples(error):
                raise
            return None


def _differs(candidate: _Trial, reference: _Trial) -> bool | None:
    """Whether ``candidate`` has another result than ``reference``, or changes its next one; None if nothing shows."""
    found, following = candidate(), reference()
    if found is not None and following is not None and _distance(found, following) <= _tolerance(following):
        return False if following.is_telling else None
    wanted, again = reference(), reference()  # these are free of what the candidate has left behind
    if wanted is None or again is None or not wanted.is_finite:
        return None
    if found is None or following is None:
        return True
    limit = max(_DRIFT_FACTOR * _distance(again, wanted), _tolerance(wanted))
    return True if max(_distance(found, wanted), _distance(following, wanted)) > limit else None


def _distance(found: LossAndGradient, wanted: LossAndGradient) -> float:
    return max(relative_difference(wanted.loss, [found.loss]), relative_difference(wanted.gradient, [found.gradient]))


def _tolerance(outcome: LossAndGradient) -> float:
    return min(_TOLERANCE_FACTOR * outcome.tolerance, _MAX_DIFFERENCE)
