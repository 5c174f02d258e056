"""Runs the simulations of `wavelet simulate`, and prints and writes their results."""

import json
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from wavelet import exchange
from wavelet._utils.text.files import read_text
from wavelet._utils.text.quantities import bits_per_second
from wavelet._utils.text.tables import show
from wavelet._utils.text.terminal import command_line
from wavelet.budget.plan import make_plan
from wavelet.budget.profile import Profile
from wavelet.exchange.parsing import complete_choice_of
from wavelet.planning.simulation.cluster import MOST_RANKS, Cluster
from wavelet.planning.simulation.cluster_file import ClusterFile
from wavelet.planning.simulation.comparison import Outcome, areas, compare
from wavelet.planning.simulation.divided import epochs_to_pay, rates
from wavelet.planning.simulation.layers import Layers, layers_of
from wavelet.planning.simulation.strategies import (
    DEFAULT,
    EXACT_WAVES,
    SimulatedStrategy,
    default,
    dream,
    exact_waves,
    fast_waves,
    local,
    naive,
    of_exchange,
    wait_free,
    waves,
)
from wavelet.planning.simulation.workload import Workload
from wavelet.tools.cli.options import CommandError, first_batches, load_job, refusing, set_threads
from wavelet.tools.report.machine import versions
from wavelet.tools.report.outputfile import JsonFile, OutputFile
from wavelet.tools.report.progress import Bar, measuring
from wavelet.tools.report.simulation import (
    SimulationPage,
    areas_sentence,
    bandwidth_table,
    divided_table,
    efficiency_table,
    epochs_sentence,
    outcome_table,
    rate_text,
    render_simulation,
    verdict,
)

_BANDWIDTHS_PER_TABLE = 5
"""This many fit the width of a terminal."""
_RATES = tuple(2.0**exponent for exponent in range(-6, 7))
"""The bandwidths in the report's plot, as multiples of the cluster's bandwidth."""


def run_simulation(
    path: Path,
    described: ClusterFile,
    model: SimulatedModel,
    strategies: Sequence[SimulatedStrategy],
    world_sizes: Sequence[int],
    link_rates: Sequence[float],
    stages: int | None,
    target: JsonFile | None,
    page: OutputFile | None,
) -> None:
    """Simulate each strategy on the cluster, and print and write the results.

    Args:
        path: The cluster's TOML file, which the report names.
        described: The contents of that file.
        model: The times and the gradient sizes of the model's layers.
        strategies: The ways to train that are compared, such as DDP and local SGD.
        world_sizes: Other numbers of ranks to simulate.
        link_rates: Other bandwidths between hosts to simulate, in bytes per second.
        stages: The number of stages for a comparison with pipelines and FSDP2, or None to leave that out.
        target: The file of ``--json``, or None.
        page: The file of ``--report``, or None.
    """
    cluster, alone = described.cluster, model.layers_for(strategies[0]).alone
    outcomes_on = partial(compare, strategies, model.layers_for, alone=alone)
    numbers, bandwidths = world_sizes, link_rates
    if page:  # the report plots over both
        numbers = numbers or _powers(cluster)
        bandwidths = bandwidths or [share * cluster.inter.bytes_per_second for share in _RATES]
    with Bar("simulating", None):
        outcomes = outcomes_on(cluster)
        by_ranks = [outcomes_on(cluster.resized(number)) for number in numbers]
        rows = [(rate, outcomes_on(cluster.with_bandwidth(rate))) for rate in bandwidths]
    with refusing(ValueError):
        divided = _divided(model.layers[1], cluster, numbers, stages, outcomes_on) if stages else None
    if target:
        target.write({**_about(described, model), **_fields(outcomes, by_ranks, rows), "divided": divided})
    title, sentences = _title(model.name, cluster), [*verdict(outcomes), _legend(model)]
    if page:
        about = {
            "command": command_line(["wavelet", *sys.argv[1:]]),
            "cluster": str(path),
            "versions": f"wavelet {versions()['wavelet']}",
        }
        shown = SimulationPage(title, cluster, outcomes, by_ranks, rows, sentences, about)
        page.write_text(render_simulation(shown))
    show(outcome_table(title, outcomes))
    if world_sizes:
        show(efficiency_table(by_ranks))
    if link_rates:
        for first in range(0, len(rows), _BANDWIDTHS_PER_TABLE):
            show(bandwidth_table(rows[first : first + _BANDWIDTHS_PER_TABLE]))
        print(areas_sentence(areas(rows)))
    print("\n".join(sentences))
    if divided:
        assert stages is not None
        show(divided_table(divided["samples_per_second"], stages))
        print(epochs_sentence(divided["epochs_to_pay"], cluster.num_ranks, stages))


def _legend(model: SimulatedModel) -> str:
    rules = 'Rows with K simulate K waves under the optional asynchronous rule update="predicted"'
    rules += (
        ", with the default's kernels." if any(map(model.has_fast_waves, model.interlocks)) else ", on whole batches."
    )
    if model.workloads and model.is_on_cpu:
        rules = f"The row {EXACT_WAVES} is the default with AllReduce(overlap_forward=True). {rules}"
    if model.workloads:
        return f"The default's schedule: {model.workloads['default'].schedule}. {rules}"
    return (
        f"{rules} Wavelet's default has no row, because its schedule depends on the model and its data. "
        "To add it, name a JOB after the cluster file."
    )


def _divided(
    layers: Layers,
    cluster: Cluster,
    numbers: Sequence[int],
    stages: int,
    outcomes_on: Callable[[Cluster], list[Outcome]],
) -> dict[str, Any]:
    """Simulate a model that is partitioned into ``stages``.

    Return its samples per second for each world size in ``numbers``, and the factor by which data parallelism must
    need more epochs for pipelines to finish first.

    Raises:
        ValueError: A world size is not a multiple of ``stages``, or the model has too few layers.
    """
    for number in (cluster.num_ranks, *numbers):
        if number % stages:
            raise ValueError(
                f"--stages {stages}: {number} ranks do not form whole pipelines, give a multiple of {stages}"
            )
    found = {number: rates(layers, cluster.resized(number), stages) for number in numbers or [cluster.num_ranks]}
    few, everyone = (
        next(outcome.efficiency for outcome in outcomes_on(cluster.resized(number)) if outcome.strategy == "DDP")
        for number in (cluster.num_ranks // stages, cluster.num_ranks)
    )
    return {"samples_per_second": found, "epochs_to_pay": epochs_to_pay(layers, cluster, stages, everyone, few)}


def world_sizes_in(text: str | None) -> list[int]:
    """Parse a list of world sizes such as ``2,4,8``.

    Raises:
        CommandError: An item is not a number from 1 to `MOST_RANKS`.
    """
    parts = [part.strip() for part in text.split(",")] if text is not None else []
    for part in parts:
        if not part.isdecimal() or not 1 <= int(part) <= MOST_RANKS:
            raise CommandError(f"--ranks {text} makes no sense: give numbers from 1 to {MOST_RANKS:,}, such as 2,4,8")
    return sorted({int(part) for part in parts})


def bandwidths_in(text: str | None) -> list[float]:
    """Parse a list of bandwidths such as ``10mbit,1gbit`` into bytes per second, in ascending order.

    Raises:
        CommandError: An item is not a bandwidth.
    """
    if text is None:
        return []
    try:
        return sorted({bits_per_second(part.strip()) / 8 for part in text.split(",")})
    except ValueError as error:
        raise CommandError(f"--rates {text}: {error}") from error


def _powers(cluster: Cluster) -> list[int]:
    """Return world sizes that double from one host until they reach four times the cluster's size, up to 2**15."""
    counts = [cluster.ranks_per_host]
    while counts[-1] < 4 * cluster.num_ranks and counts[-1] * 2 <= 2**15:
        counts.append(2 * counts[-1])
    return counts


def usual_strategies(model: SimulatedModel, bucket_bytes: float, period: int) -> list[SimulatedStrategy]:
    """Return the strategies that every simulation compares."""
    several = [
        fast_waves(model.workloads["default"], count, bucket_bytes, predicts=True)
        if model.has_fast_waves(count)
        else waves(count, bucket_bytes, interlock)
        for count, interlock in model.interlocks.items()
    ]
    in_place = [default(model.workloads["default"], bucket_bytes)] if model.workloads else []
    if model.workloads and model.is_on_cpu:
        in_place.append(exact_waves(model.workloads["default"], bucket_bytes))
    return [naive(), wait_free(bucket_bytes), *in_place, *several, local(period), dream(period)]


def strategy_of(text: str) -> SimulatedStrategy:
    """Return the simulation of the `wavelet.exchange` strategy that ``text`` describes, such as ``EASGD(4)``.

    Raises:
        ValueError: The strategy is unknown, does not exchange weights, or cannot be simulated.
    """
    import torch.distributed as dist

    with tempfile.TemporaryDirectory() as folder:  # torch has no store in memory on Windows
        store = dist.FileStore(str(Path(folder, "store")), 1)  # type: ignore[attr-defined]
        dist.init_process_group("gloo", store=store, rank=0, world_size=1)  # building a strategy needs a group
        try:
            chosen = complete_choice_of(text)()
            if not isinstance(chosen, exchange.Strategy):
                raise ValueError(f"{text} exchanges gradients, as DDP and Wavelet do in this table")
            return of_exchange(chosen, text)
        finally:
            dist.destroy_process_group()


def _about(described: ClusterFile, model: SimulatedModel) -> dict[str, Any]:
    """Return the JSON fields that describe the simulated cluster and model."""
    return {
        "command": "simulate",
        "versions": versions(),
        "cluster": asdict(described.cluster) | {"bucket_bytes": described.bucket_bytes},
        "model": {"name": model.name, "layers": [{"waves": k, **asdict(v)} for k, v in model.layers.items()]},
        "workloads": {name: workload.to_json() for name, workload in model.workloads.items()} or None,
    }


def _fields(
    outcomes: Sequence[Outcome],
    by_ranks: Sequence[Sequence[Outcome]],
    rows: Sequence[tuple[float, Sequence[Outcome]]],
) -> dict[str, Any]:
    """Return the JSON fields with the simulation's results."""
    over_bandwidths = [{"bytes_per_second": rate, **asdict(outcome)} for rate, row in rows for outcome in row]
    return {
        "outcomes": list(map(asdict, outcomes)),
        "over_ranks": [asdict(outcome) for row in by_ranks for outcome in row] or None,
        "over_bandwidths": over_bandwidths or None,
    }


def _title(name: str, cluster: Cluster) -> str:
    hosts = f"{cluster.hosts} host" + "s" * (cluster.hosts > 1)
    per = f" of {cluster.ranks_per_host} ranks" if cluster.ranks_per_host > 1 else ""
    return f"{name} on {hosts}{per}, {rate_text(cluster.inter.bytes_per_second)}, {cluster.all_reduce}"


@dataclass(frozen=True)
class SimulatedModel:
    """The model to simulate. `layers` holds its timings for each number of waves.

    `interlocks` says, for each number of waves, where a forward waits for memory. An entry is None without a budget.

    `workloads` holds the measured times of several batches under the ``"plain"`` loop and under the ``"default"``. It
    is empty if no job was measured.
    """

    name: str
    layers: dict[int, Layers]
    interlocks: dict[int, Any]
    workloads: dict[str, Workload] = field(default_factory=dict)
    is_on_cpu: bool = True

    def has_fast_waves(self, count: int) -> bool:
        """Whether `count` asynchronous waves use the default's fast path, which needs a CPU and no budget."""
        if count == 1 or not self.workloads or self.interlocks.get(count) is not None:
            return False
        return self.is_on_cpu and bool(self.workloads["default"].schedule.rewritten)

    def layers_for(self, strategy: SimulatedStrategy) -> Layers:
        """Return a strategy's layer timings. A profile times only one batch, so it is scaled to the workloads."""
        if not self.workloads:
            return self.layers[strategy.waves]
        if strategy.name == EXACT_WAVES or self.has_fast_waves(strategy.waves):
            return self.workloads["default"].layers
        timed = self.workloads["default" if strategy.name == DEFAULT or strategy.of_weights else "plain"].layers
        if strategy.name in (DEFAULT, "DDP"):
            return timed
        return self.layers[strategy.waves].scaled(timed.compute / self.layers[1].compute, timed.variation)


def model_of_file(path: Path, described: ClusterFile, counts: Sequence[int], budget: str | None) -> SimulatedModel:
    """Return the model that the ``[model]`` table of a cluster file describes.

    Raises:
        CommandError: The file has no such table, or a budget is given.
    """
    if described.model is None:
        raise CommandError(f"{path} has no [model]: give one, or a JOB, or the JSON of wavelet profile")
    if budget is not None:
        raise CommandError("--budget needs the memory of each layer: give a JOB, or the JSON of wavelet profile")
    return SimulatedModel(described.name, dict.fromkeys((1, *counts), described.model), dict.fromkeys(counts))


def measure_profile(
    job: str, counts: Sequence[int], *, seed: int, batch_size: int | None, threads: int | None
) -> tuple[Profile, dict[str, Workload]]:
    """Profile a job with one wave and with each number of waves in `counts`, and record its workloads."""
    from wavelet.tools.cli.reports import profile_job, workloads_of

    set_threads(threads)
    loaded = load_job(job, seed=seed, batch_size=batch_size)
    with measuring(f"the steps of {loaded.name}"):
        return profile_job(loaded, first_batches(loaded, 1)[0], waves=tuple(sorted({1, *counts}))), workloads_of(loaded)


def read_profile(path: Path, counts: Sequence[int]) -> tuple[Profile, dict[str, Workload]]:
    """Read a profile and its workloads from the JSON of `wavelet profile` or `wavelet plan`.

    Raises:
        CommandError: The file has no valid profile, or the profile lacks a needed number of waves.
    """
    with refusing(ValueError):
        text = read_text(path)
    try:
        document = json.loads(text)
    except ValueError as error:
        raise CommandError(f"{path} is not JSON: give what wavelet profile JOB --json FILE has written") from error
    if isinstance(document, dict) and isinstance(document.get("plan"), dict):  # a plan contains its profile
        document = document["plan"]
    if not isinstance(document, dict) or "profile" not in document:
        raise CommandError(f"{path} has no profile in it: give what wavelet profile JOB --json FILE has written")
    try:
        profile = Profile.from_json(document["profile"])
    except ValueError as error:
        raise CommandError(f"{path}: {error}") from error
    missing = sorted({1, *counts} - profile.timings.keys())
    if missing:
        wanted = ",".join(map(str, sorted({1, *counts})))
        raise CommandError(f"{path} was not measured with waves={missing[0]}: profile the job with --waves {wanted}")
    try:
        stored = document.get("workloads")
        return profile, {name: Workload.from_json(stored[name]) for name in ("plain", "default") if stored}
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise CommandError(f"{path} has damaged workloads ({error}): profile the job again") from error


def model_of_profile(
    name: str, found: Profile, workloads: dict[str, Workload], counts: Sequence[int], budget: str | None
) -> SimulatedModel:
    """Return the model that the profile `found` describes. With a budget, plan where its waves wait for memory."""
    interlocks: dict[int, Any] = dict.fromkeys(counts)
    with refusing(ValueError):
        if budget is not None:
            wanted = int(budget) if budget.isdecimal() else budget
            interlocks = {count: make_plan(found, wanted, count).interlock for count in counts}
        layers = {count: layers_of(found, count, interlocks.get(count)) for count in {1, *counts}}
    return SimulatedModel(name, layers, interlocks, workloads, is_on_cpu=found.device == "cpu")
