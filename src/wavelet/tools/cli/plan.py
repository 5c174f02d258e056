"""`wavelet profile` and `wavelet plan`: what one step of a job costs, and the fastest schedule within a budget."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from wavelet._utils.text.tables import show
from wavelet.tools.cli.options import (
    Accumulate,
    BatchSize,
    CommandError,
    Device,
    Force,
    JobName,
    Json,
    Report,
    RuleOption,
    Seed,
    Threads,
    about,
    first_batches,
    given,
    json_file,
    load_job,
    output_file,
    refusing,
    set_threads,
    waves_to_measure,
)
from wavelet.tools.report.progress import measuring

if TYPE_CHECKING:
    from wavelet.budget.plan import Plan
    from wavelet.planning import ShardingPlan


def profile(
    job: JobName,
    *,
    waves: Annotated[str, typer.Option(help="Numbers of waves to measure.")] = "1,2",
    batch_size: BatchSize = None,
    seed: Seed = 0,
    threads: Threads = None,
    device: Device = None,
    json: Json = None,
    report: Report = None,
    force: Force = False,
) -> None:
    """Measure what one step of a job costs, block by block, in bytes and seconds."""
    target, page = json_file(json, force), output_file(report, force)
    counts = waves_to_measure(waves)
    set_threads(threads)
    loaded = load_job(job, seed=seed, batch_size=batch_size, device=device)
    (batch,) = first_batches(loaded, 1)
    from wavelet.tools.cli.reports import page_of_profile, profile_job, workloads_of

    with measuring(f"the steps of {loaded.name}"):
        job_profile = profile_job(loaded, batch, waves=counts)
        workloads = {name: workload.to_json() for name, workload in workloads_of(loaded).items()} if target else None
    if target:
        target.write(
            {"command": "profile", **about(loaded, seed), "profile": job_profile.to_json(), "workloads": workloads}
        )
    if page:
        page.write_text(page_of_profile(loaded, seed, job_profile, batch))
    print(job_profile)


def plan(
    context: typer.Context,
    job: JobName,
    *,
    budget: Annotated[
        str, typer.Option(help="Memory budget: a total (2GiB), auto, or a multiple of one wave's step memory (1.25x).")
    ],
    waves: Annotated[str, typer.Option(help="Number of waves, or auto.")] = "auto",
    update: Annotated[RuleOption | None, typer.Option(help="The update rule.", show_default="synchronous")] = None,
    accumulate: Accumulate = 1,
    ranks: Annotated[int | None, typer.Option(min=2, help="Shard the model over this many ranks.")] = None,
    cluster: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Cluster file with the bandwidth for --ranks.", show_default="1 Gbit/s"),
    ] = None,
    batch_size: BatchSize = None,
    seed: Seed = 0,
    threads: Threads = None,
    device: Device = None,
    json: Json = None,
    force: Force = False,
) -> None:
    """Plan a job's schedule, or its sharding, within a memory budget."""
    target = json_file(json, force)
    typed = given(context, "waves", "update", "accumulate")
    if ranks and typed:
        raise CommandError(f"--ranks plans for the plain loop, which does not support {' and '.join(typed)}")
    if cluster and not ranks:
        raise CommandError("--cluster describes several ranks: give --ranks too")
    if waves != "auto" and not (waves.isdecimal() and 1 <= int(waves) <= 3):
        raise CommandError(f"--waves {waves} makes no sense: give auto, 1, 2 or 3")
    from wavelet.budget.budget import Budget
    from wavelet.budget.plan import BudgetError, make_plan
    from wavelet.planning import plan_sharding
    from wavelet.planning.simulation.cluster import Link
    from wavelet.planning.simulation.cluster_file import read_cluster
    from wavelet.tools.cli.reports import profile_job
    from wavelet.tools.cli.tradeoff import measure_tradeoff, tradeoff_table, try_budget

    with refusing(ValueError):
        wanted = Budget.of(int(budget) if budget.isdecimal() else budget)
        link = read_cluster(cluster).cluster.inter if cluster else Link(1e9 / 8, 1e-4)
    set_threads(threads)
    loaded = load_job(job, seed=seed, batch_size=batch_size, device=device)
    counts = (1,) if ranks else (1, 2) if waves == "auto" else tuple(sorted({1, int(waves)}))
    (batch,), rule = first_batches(loaded, 1), (update or RuleOption.synchronous).value
    in_place = rule == "synchronous" and not ranks
    options: dict[str, Any] = {"waves": waves if waves == "auto" else int(waves), "accumulate": accumulate}
    made: Plan | ShardingPlan
    tried = []
    if in_place and wanted.ratio is None:  # the whole batch, which a profile runs, may not fit
        with measuring(f"{loaded.name} within the budget"), refusing(BudgetError):
            tried.append(try_budget(loaded, batch, f"{budget} (this plan)", budget=wanted, **options))
        made = tried[0].plan
    else:
        with measuring(f"the steps of {loaded.name}"):
            job_profile = profile_job(loaded, batch, waves=counts)
        with refusing(ValueError):
            if ranks:
                made = plan_sharding(loaded.model, job_profile, ranks=ranks, budget=wanted, link=link)
            else:
                made = make_plan(job_profile, wanted, update=rule, **options)
    tried += measure_tradeoff(loaded, batch) if in_place else []
    if target:
        target.write(
            {
                "command": "plan",
                **about(loaded, seed),
                "plan": made.to_json(),
                "budgets": [trial.to_json() for trial in tried],
            }
        )
    print(made, end="")
    if tried:
        show(tradeoff_table(tried))
