"""Makes, stores and prints plans for a memory budget: the number of waves and the points at which a forward waits."""

import dataclasses
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import nn

from wavelet._utils.formats.versions import versioned
from wavelet._utils.text.tables import Table, as_text, in_mebibytes, significant
from wavelet.budget.budget import Budget
from wavelet.budget.costs import SMALL_BYTES, chain_of, one_wave_bytes, overhead_bytes, predict, resting_bytes
from wavelet.budget.interlock import Interlock, least_budget
from wavelet.budget.profile import Profile, Timing, check_numbers, model_print, reading
from wavelet.budget.search import best_interlock, check_waves

WORTH_A_WAVE = 1.02
"""One more wave must be this much faster to be chosen."""


class BudgetError(ValueError):
    """The budget is too small even for one wave. The message states how much is needed."""


@dataclass(frozen=True)
class Plan:
    """The points at which waves wait under a budget, and the resulting memory bound.

    Args:
        waves: The number of waves.
        update: The update rule.
        accumulate: The number of batches per update.
        interlock: The wait table: how far earlier backwards must be before a forward starts each block.
        budget_bytes: The limit on resting and step memory together.
        resting_bytes: The memory of weights, buffers, gradients, optimizer state and communication buffers.
        one_wave_step_bytes: The peak step memory (activations and temporaries) of one wave running alone.
        peak_step_bytes: The bound on step memory, which holds for every interleaving of the threads.
        samples_per_second: The predicted throughput; 0 if there is no prediction.
        one_wave_samples_per_second: The predicted throughput of one wave with all threads, if that was profiled.
        profile: The profile that the plan is based on.
        baseline_bytes: On a CPU, resident memory stays below this plus the budget. It is 0 if there is no such bound.
        asked: The original budget, if the plan was made without naming a rule. It is not stored.
    """

    waves: int
    update: str
    accumulate: int
    interlock: Interlock
    budget_bytes: int
    resting_bytes: int
    one_wave_step_bytes: int
    peak_step_bytes: int
    samples_per_second: float
    one_wave_samples_per_second: float | None
    profile: Profile
    baseline_bytes: int = 0
    asked: Budget | None = dataclasses.field(default=None, compare=False, repr=False)

    def for_rule(self, update: str | None) -> Plan:
        """Plan again for ``update``, if this plan was made without naming a rule."""
        if self.asked is None or update in (None, self.update):
            return self
        return make_plan(self.profile, self.asked, self.waves, update=update, accumulate=self.accumulate)

    def check_exchange(self, resting_bytes: int) -> None:
        """Raise a ValueError if the communication buffers are larger than the plan assumes."""
        if resting_bytes > self.profile.exchange_bytes:
            raise ValueError(
                "the plan does not count what the exchange of these ranks holds: give budget= instead, or the plan of "
                "an engine that had the same exchange and a budget."
            )

    def check(self, model: nn.Module, waves: int | str, update: str, accumulate: int) -> int:
        """Check that the plan was made for this model and these settings, and return its number of waves.

        Raises:
            ValueError: The model or a setting differs.
        """
        if self.profile.model != model_print(model):
            raise ValueError("the plan was made for another model: make one from a profile of this model.")
        for name, planned, given in (
            ("waves", self.waves, self.waves if waves == "auto" else waves),
            ("update", self.update, update),
            ("accumulate", self.accumulate, accumulate),
        ):
            if planned != given:
                raise ValueError(f"the plan was made for {name}={planned!r}, not for {given!r}: make one for that.")
        return self.waves

    def to_json(self) -> dict[str, Any]:
        """Return JSON-serializable values for `from_json`."""
        fields = {field.name: getattr(self, field.name) for field in dataclasses.fields(self) if field.compare}
        return versioned(fields) | {"interlock": self.interlock.entries, "profile": self.profile.to_json()}

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Plan:
        """Restore a plan from the result of `to_json`.

        Raises:
            ValueError: Fields are missing, unknown or invalid.
        """
        with reading(fields, "Plan") as values:
            values["interlock"] = Interlock(tuple(map(tuple, values["interlock"])))
            values["profile"] = Profile.from_json(values["profile"])
            plan = cls(**values)
            _check_bound(plan)
            return plan

    def __str__(self) -> str:
        """Format the memory bound, the waits, and the comparison with one wave."""
        parts = [as_text(plan_table(self))]
        if self.waves > 1:
            parts.append(as_text(schedule_table(self)))
        return "".join(parts) + verdict(self)


def make_plan(
    profile: Profile,
    budget: str | int | Budget,
    waves: int | Literal["auto"] = "auto",
    *,
    update: str | None = None,
    accumulate: int = 1,
) -> Plan:
    """Return the plan with the highest predicted throughput that stays within a budget.

    Args:
        profile: A profile of the model with the largest microbatch, or the largest batch if batches stay whole.
        budget: ``"1.25x"`` bounds step memory relative to one wave's. ``"2GiB"`` or a number of bytes bounds resting
            and step memory together.
        waves: The number of waves, or ``"auto"`` for the fastest number that was profiled.
        update: The update rule, or None for the default, ``"synchronous"``.
        accumulate: The number of batches per update.

    Raises:
        BudgetError: The budget is too small for one wave. The message states how much is needed.
        ValueError: An argument is invalid.
    """
    if not isinstance(profile, Profile):
        raise ValueError(f"profile is a {type(profile).__name__}: it must come from wavelet.profile().")
    allowed = Budget.of(budget).resolved(torch.device(profile.device), profile.parameter_bytes)
    if update is None:
        made = make_plan(profile, allowed, waves, update="synchronous", accumulate=accumulate)
        return dataclasses.replace(made, asked=allowed)
    check_waves(waves)
    if waves != "auto":
        return _plan_for(profile, allowed, waves, update, accumulate)
    best: Plan | None = None
    refusal: BudgetError | None = None
    for count in sorted(profile.timings):
        try:
            plan = _plan_for(profile, allowed, count, update, accumulate)
        except BudgetError as error:  # the weights of more waves may leave too little step memory
            refusal = refusal or error
            continue
        if best is None or plan.samples_per_second > WORTH_A_WAVE * best.samples_per_second:
            best = plan
    if best is None:
        assert refusal is not None
        raise refusal
    return best


def _plan_for(profile: Profile, budget: Budget, waves: int, update: str, accumulate: int) -> Plan:
    resting = resting_bytes(profile, waves, update, accumulate)
    one_wave, overhead = one_wave_bytes(profile), overhead_bytes(profile)
    allowed = budget.step_bytes(one_wave=one_wave, resting=resting)
    if allowed < one_wave:
        raise BudgetError(_too_small(profile, allowed, one_wave, resting))
    chain = chain_of(profile, waves)
    interlock = best_interlock(chain, waves, allowed - overhead)
    alone = profile.timings.get(1)
    return Plan(
        waves=waves,
        update=update,
        accumulate=accumulate,
        interlock=interlock,
        budget_bytes=resting + allowed,
        resting_bytes=resting,
        one_wave_step_bytes=one_wave,
        peak_step_bytes=least_budget(chain, interlock) + overhead,
        samples_per_second=predict(profile, interlock, update, accumulate),
        one_wave_samples_per_second=None if alone is None else profile.samples / _seconds_alone(alone),
        profile=profile,
    )


def _seconds_alone(timing: Timing) -> float:
    seconds = timing.seconds
    return sum(seconds.forward) + sum(seconds.backward) + seconds.update + timing.between


def _too_small(profile: Profile, allowed: int, one_wave: int, resting: int) -> str:
    left = at_least(allowed) if allowed > 0 else "nothing"
    given = f"the budget leaves {left} for step memory, and one wave alone needs {at_least(one_wave)}"
    samples = _samples_that_fit(profile, allowed)
    smaller = f", or batches of {samples} samples instead of {profile.samples}" if samples else ""
    return f"{given}: allow at least {at_least(resting + one_wave)}{smaller}."


def _samples_that_fit(profile: Profile, allowed: int) -> int | None:
    """Estimate how many samples fit in ``allowed`` bytes, linearly from two profiled batch sizes, or return None."""
    if profile.smaller is None or profile.smaller.samples >= profile.samples:
        return None
    per_sample = (profile.peak - profile.smaller.peak) / (profile.samples - profile.smaller.samples)
    fixed = profile.peak - per_sample * profile.samples + SMALL_BYTES
    per_sample += profile.batch_bytes / profile.samples
    return int((allowed - fixed) / per_sample) if per_sample > 0 and allowed > fixed + per_sample else None


def at_least(count: int) -> str:
    """Format bytes as MiB, rounded up so that the printed amount suffices."""
    return f"{math.ceil(count / 2**20 * 10) / 10:,.1f} MiB"


def _check_bound(plan: Plan) -> None:
    """Compute the memory bound again, since the file may have been edited, and raise a ValueError if it is higher."""
    names = ("budget_bytes", "resting_bytes", "one_wave_step_bytes", "peak_step_bytes", "samples_per_second")
    check_numbers({name: getattr(plan, name) for name in (*names, "baseline_bytes")})
    check_waves(plan.waves)
    chain = chain_of(plan.profile, plan.waves)
    if plan.interlock.num_waves != plan.waves or plan.interlock.num_blocks != plan.profile.num_blocks:
        raise ValueError("its wait table ('interlock') does not match its waves and blocks")
    allowed = least_budget(chain, plan.interlock) + overhead_bytes(plan.profile)
    if allowed > plan.peak_step_bytes:
        raise ValueError(
            f"its wait table ('interlock') allows {allowed} bytes of step memory, more than its stated bound"
        )


def plan_table(plan: Plan) -> Table:
    """Return the table of the memory bound and the predicted throughput."""
    table = Table(f"Plan: {plan.waves} wave{'s' * (plan.waves > 1)}, {plan.update}", ("", "value"), numbers=("value",))
    if plan.samples_per_second and plan.waves > 1 and min(plan.interlock.entries[0]) > plan.interlock.num_blocks:
        table.row("waves that run at a time", "1")
    table.row("budget, resting and step", in_mebibytes(plan.budget_bytes))
    if plan.baseline_bytes:
        table.row("resident baseline, on top of the budget", in_mebibytes(plan.baseline_bytes))
        table.row("resident memory of the process, at most", in_mebibytes(plan.budget_bytes + plan.baseline_bytes))
    table.row("resting memory", in_mebibytes(plan.resting_bytes))
    table.row("step memory of one wave alone", in_mebibytes(plan.one_wave_step_bytes))
    ratio = plan.peak_step_bytes / plan.one_wave_step_bytes
    table.row("step memory, never more than", f"{in_mebibytes(plan.peak_step_bytes)} ({ratio:.2f}×)")
    if plan.samples_per_second:
        table.row("samples/s, predicted", significant(plan.samples_per_second))
    if plan.one_wave_samples_per_second is not None:
        table.row("samples/s, one wave, predicted", significant(plan.one_wave_samples_per_second))
    return table


def work_unit(plan: Plan) -> str:
    """Return the word for what one wave processes at a time under the plan's rule."""
    return "microbatch" if plan.update in ("synchronous", "predicted") else "batch"


def schedule_table(plan: Plan) -> Table:
    """Return the table of what a forward waits for before each block, without the blocks that add no wait."""
    earlier = (f"until {work_unit(plan)} n−{k} has" for k in range(1, plan.waves))
    table = Table(f"The forward of {work_unit(plan)} n waits", ("before", "starting at", *earlier))
    before: tuple[int, ...] = (0,) * (plan.waves - 1)
    for block, entry in enumerate(plan.interlock.entries, start=1):
        if entry != before:
            cells = (_position(plan, now) if now != old else "″" for now, old in zip(entry, before, strict=True))
            name = plan.profile.blocks[block - 1] or "the beginning"
            table.row(f"block {block}", name, *cells)
        before = entry
    if not table.sections[0]:
        table.row("no block", "", *("nothing to wait for",) * (plan.waves - 1))
    return table


def verdict(plan: Plan) -> str:
    """Return one sentence on what the waves gain over one wave."""
    alone = plan.one_wave_samples_per_second
    if alone is None:
        return ""
    if plan.waves == 1:
        return "One wave is best here: more would not be faster within this budget.\n"
    gain = plan.samples_per_second / alone
    if gain < 1:
        return f"One wave is better here: {plan.waves} waves reach {gain:.2f} of its speed.\n"
    return f"{plan.waves} waves are {gain:.2f} times as fast as one wave.\n"


def _position(plan: Plan, position: int) -> str:
    num_blocks = plan.interlock.num_blocks
    if position == num_blocks + 1:
        return "released its memory"
    if position == num_blocks:
        return "finished its backward"
    if position == 0:
        return "finished its forward"
    return f"left block {num_blocks - position + 1}"
