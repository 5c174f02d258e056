"""Collects the data for the HTML reports and traces that the commands write."""

import copy
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import cycle, islice
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from wavelet._utils.text.tables import significant
from wavelet._utils.text.terminal import command_line
from wavelet.budget.costs import one_wave_bytes
from wavelet.budget.interlock import Interlock
from wavelet.budget.plan import Plan, make_plan
from wavelet.budget.profile import Profile
from wavelet.engine.measure import first_samples, profile
from wavelet.jobs import Job
from wavelet.planning.simulation.recorder import record_workloads
from wavelet.planning.simulation.workload import Workload
from wavelet.tools.cli.options import first_batches
from wavelet.tools.cli.tradeoff import copy_of, measure_tradeoff
from wavelet.tools.cli.training import switches_of
from wavelet.tools.report.frontier import Point
from wavelet.tools.report.machine import machine, versions
from wavelet.tools.report.page import Page, RunSummary, render_page
from wavelet.tools.report.progress import measuring
from wavelet.tools.report.timeline import TimelineSpan, is_serial, predicted_spans
from wavelet.tools.report.usage import Usage, usage_of_waves
from wavelet.waves.schedules import Schedule

BUDGET_OF_A_PROFILE = "1.25x"
_NUM_RECORDED = 4
"""The number of batches in the plot of memory. With four, each wave has two."""


def page_of_profile(job: Job, seed: int, found: Profile, batch: Any) -> str:
    """Return the HTML report of the profile `found`, with the predicted timeline within `BUDGET_OF_A_PROFILE`."""
    plan = make_plan(found, BUDGET_OF_A_PROFILE, max(found.timings))
    points = _frontier(job, found, batch, plan)
    waves = f"{plan.waves} wave" + "s" * (plan.waves > 1)
    sentence = f"Predicted from a profile, for {waves} within {BUDGET_OF_A_PROFILE} of one wave's step memory."
    page = Page(job.name, plan, predicted_spans(plan), False, points, _about(job, seed), [sentence])
    return render_page(page)


def page_of_run(
    job: Job,
    seed: int,
    plan: Plan,
    spans: Sequence[TimelineSpan],
    batch: Any,
    run: RunSummary,
    *,
    compares: bool = True,
) -> str:
    """Return the HTML report of a finished training run.

    Args:
        plan: The memory plan under which the timeline was recorded, with the profile of a step's memory and time.
        spans: The timeline, as intervals in which a wave computes or waits.
        batch: One of the job's batches, on which the comparisons are measured.
        run: The run's speed, losses and schedule. If ``run.is_replayed``, the plan and the timeline come from a copy
            that ran afterwards.
        compares: Whether to add other plans, which are measured on copies of the weights or predicted.
    """
    found, sentences = plan.profile, [f"Schedule: {run.schedule}."]
    if plan.update == "synchronous" and run.schedule.waves == 1 and is_serial(spans):  # though the plan allows more
        plan = replace(plan, waves=1, interlock=Interlock(((),) * plan.profile.num_blocks))
        spans = [span._replace(wave=0) for span in spans]
    if not compares:
        return render_page(Page(job.name, plan, spans, True, (), _about(job, seed), sentences, run))
    if plan.update != "synchronous":
        with measuring("one wave alone"):
            found = profile_job(job, batch)
        alone = make_plan(found, "1x", 1).samples_per_second
        sentences.append(f"One wave alone is predicted to reach {significant(alone)} samples/s.")
    points = _frontier(job, found, batch, plan)
    if not run.is_replayed:  # otherwise the run's own memory is not known
        name = f"this run, {plan.waves} wave" + "s" * (plan.waves > 1)
        points.append(Point(name, "plan", plan.peak_step_bytes, run.samples_per_second, measured=True))
    usages = _usages(job, run.schedule) if run.is_replayed else {}  # under a budget a whole batch may not fit
    return render_page(Page(job.name, plan, spans, True, points, _about(job, seed), sentences, run, usages))


def _usages(job: Job, schedule: Schedule) -> dict[str, Usage]:
    """Record the memory and the busy cores of one and two waves on a copy, with the run's skipping and kernels."""
    batches = list(islice(cycle(first_batches(job, _NUM_RECORDED)), _NUM_RECORDED))
    with measuring("the memory and the busy cores of one wave and of two"), copy_of(job) as copied:
        return usage_of_waves(copied, batches, **switches_of(schedule))


def _frontier(job: Job, found: Profile, batch: Any, plan: Plan) -> list[Point]:
    if plan.update == "synchronous":
        return [trial.point() for trial in measure_tradeoff(job, batch)]
    points: list[Point] = []
    if {1, 2} <= set(found.timings):
        points += plan_points(found, plan.update, plan.accumulate)
    with measuring("checkpointing and smaller batches"):
        points += other_points(job, batch, found.samples)
    return points


def _about(job: Job, seed: int) -> dict[str, str]:
    host, installed = machine(), versions()
    return {
        "command": command_line(["wavelet", *sys.argv[1:]]),
        "job": f"{job.name}, batches of {job.samples_per_batch}, seed {seed}",
        "machine": f"{host['cpu']}, {host['cores']} cores, {torch.get_num_threads()} intra-op threads",
        "versions": f"wavelet {installed['wavelet']}, torch {installed['torch']}, Python {installed['python']}",
    }


BUDGETS = (1.0, 1.1, 1.25, 1.5, 1.75, 2.0)


def profile_job(job: Job, batch: Any, **options: Any) -> Profile:
    """The profile of a job with one of its batches."""
    options = {"optimizer": job.optimizer, "autocast": job.autocast, **options}
    return profile(job.model, job.loss, batch, **options)


def workloads_of(job: Job) -> dict[str, Workload]:
    """Measure the plain loop and the default on a job's first batches, for the simulator."""
    options = {"autocast": job.autocast, "clip_grad_norm": job.clip_grad_norm}
    return record_workloads(job.model, job.optimizer, job.loss, first_batches(job, 6), **options)


def plan_points(found: Profile, update: str, accumulate: int) -> list[Point]:
    """Return the predicted speed and memory of one wave, and of two waves within 1 to 2 times one wave's memory.

    ``found`` is the job's profile, ``update`` names the update rule, and ``accumulate`` is the number of batches per
    update.
    """
    plans: list[Plan] = [make_plan(found, f"{ratio}x", 2, update=update, accumulate=accumulate) for ratio in BUDGETS]
    alone = plans[0].one_wave_samples_per_second
    assert alone is not None
    points = [Point("one wave", "one wave", one_wave_bytes(found), alone, measured=False)]
    for ratio, plan in zip(BUDGETS, plans, strict=True):
        points.append(Point(f"{ratio:g}×", "plan", plan.peak_step_bytes, plan.samples_per_second, measured=False))
    return points


def other_points(job: Job, batch: Any, samples: int) -> Iterator[Point]:
    """Measure one wave with activation checkpointing and with smaller batches, omitting variants that fail.

    ``samples`` is the number of samples in ``batch``.
    """
    with suppress(Exception):  # a model may accept only one batch size, or fail under checkpointing
        point = _one_wave(profile(_checkpointed(job.model), job.loss, batch, waves=(1,), autocast=job.autocast))
        yield Point("checkpointing", "checkpointing", *point, measured=True)
    for share in (2, 4):
        with suppress(Exception):
            smaller = first_samples(batch, samples // share, samples)
            if smaller is not None:
                point = _one_wave(profile_job(job, smaller, waves=(1,)))
                yield Point(f"batch {samples // share}", "smaller batch", *point, measured=True)


def _one_wave(found: Profile) -> tuple[int, float]:
    plan = make_plan(found, "1x", 1)
    return plan.one_wave_step_bytes, plan.samples_per_second


def _checkpointed(model: nn.Module) -> nn.Module:
    """Return a copy of the model with activation checkpointing around each block."""
    model_copy = copy.deepcopy(model)
    for block in _blocks_of(model_copy):
        forward = block.forward
        block.forward = _with_checkpoint(forward)
    return model_copy


def _blocks_of(model: nn.Module) -> list[nn.Module]:
    """Return the children of a model, with those of its containers in their place, or else the model itself."""
    containers = nn.Sequential, nn.ModuleList, nn.ModuleDict
    groups = [_blocks_of(child) if isinstance(child, containers) else [child] for child in model.children()]
    return list(dict.fromkeys(block for group in groups for block in group)) or [model]


def _with_checkpoint(forward: Any) -> Any:
    return lambda *inputs, **named: checkpoint(forward, *inputs, use_reentrant=False, **named)
