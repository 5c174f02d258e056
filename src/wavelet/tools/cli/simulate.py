"""`wavelet simulate`: simulates distributed training on a cluster described in a TOML file."""

from pathlib import Path
from typing import Annotated

import typer

from wavelet.tools.cli.options import (
    BatchSize,
    CommandError,
    Force,
    Json,
    Report,
    Seed,
    Threads,
    json_file,
    output_file,
    refusing,
    waves_to_measure,
)


def simulate(
    cluster: Annotated[Path, typer.Argument(metavar="CLUSTER", help="A TOML file that describes the cluster.")],
    job: Annotated[
        str | None,
        typer.Argument(metavar="[JOB]", help="A job to profile, or the JSON of wavelet profile.", show_default=False),
    ] = None,
    *,
    period: Annotated[int, typer.Option(min=1, help="Updates between averages in local SGD and DreamDDP.")] = 8,
    waves: Annotated[str, typer.Option(help="Numbers of asynchronous waves to simulate.")] = "2",
    budget: Annotated[
        str | None, typer.Option(help="Memory budget for the asynchronous waves.", show_default="free")
    ] = None,
    ranks: Annotated[
        str | None, typer.Option(help="World sizes to compare, such as 2,4,8.", show_default="none")
    ] = None,
    rates: Annotated[
        str | None, typer.Option(help="Bandwidths to compare, such as 10mbit,1gbit.", show_default="none")
    ] = None,
    exchange: Annotated[
        list[str] | None, typer.Option(help="Additional strategy, such as 'EASGD(4)'; repeatable.", show_default="none")
    ] = None,
    stages: Annotated[
        int | None,
        typer.Option(min=2, help="Also simulate FSDP2 and pipelines with this many stages."),
    ] = None,
    batch_size: BatchSize = None,
    seed: Seed = 0,
    threads: Threads = None,
    json: Json = None,
    report: Report = None,
    force: Force = False,
) -> None:
    """Predict the speed of DDP, Wavelet and other ways to train on a cluster.

    A job, or its profile, gives the times of six batches under the plain loop and under the default, measured without
    a network. Each simulated rank draws from these times, so uneven batches make ranks wait.

    The rows naive and DDP compute whole batches and send all trained gradients. Wavelet's default runs its own
    schedule, and sends buckets during the last backward and then the used rows of untied embeddings, whose number is
    extrapolated to many ranks by a power law. A model table, a plan, or a profile without workloads has no schedule,
    so it gives no row for the default. Strategies compute as long as the default, and send the trained weights once
    per period.

    The row predicted (K=2) runs whole batches in K waves under that asynchronous rule, and only it uses --waves and
    --budget. The JSON calls it Wavelet (K=2).
    """
    from wavelet.planning.simulation.cluster_file import read_cluster
    from wavelet.planning.simulation.strategies import MAX_PERIOD
    from wavelet.tools.cli import simulation

    if period > MAX_PERIOD:
        raise CommandError(f"--period {period} is too long to simulate: give at most {MAX_PERIOD:,}")
    target, page = json_file(json, force), output_file(report, force)
    counts = waves_to_measure(waves)
    world_sizes, bandwidths = simulation.world_sizes_in(ranks), simulation.bandwidths_in(rates)
    with refusing(ValueError):
        described = read_cluster(cluster)
        for number in world_sizes:
            described.cluster.resized(number)
    with refusing(TypeError, ValueError):
        requested = [simulation.strategy_of(text) for text in exchange or ()]
    if job is None:
        model = simulation.model_of_file(cluster, described, counts, budget)
    else:
        profile, workloads = (
            simulation.read_profile(Path(job), counts)
            if job.lower().endswith(".json")
            else simulation.measure_profile(job, counts, seed=seed, batch_size=batch_size, threads=threads)
        )
        model = simulation.model_of_profile(Path(job).stem, profile, workloads, counts, budget)
    with refusing(ValueError):
        strategies = [*simulation.usual_strategies(model, described.bucket_bytes, period), *requested]
    simulation.run_simulation(cluster, described, model, strategies, world_sizes, bandwidths, stages, target, page)
