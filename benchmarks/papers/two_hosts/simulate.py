"""The simulator against the stored steps on two hosts, and what it computes for 8 and 64 ranks.

    python benchmarks/papers/two_hosts/simulate.py [RESULTS]

Its inputs are the steps without an exchange, and bare all-reduces on each link. Nothing is fitted to the steps that it
predicts. Each rank draws its batches' times from the measured ones, so more ranks wait longer for the slowest.
"""

import argparse
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from wavelet.exchange.buckets import BUCKET_BYTES
from wavelet.planning.simulation import strategies
from wavelet.planning.simulation.cluster import Cluster, Link
from wavelet.planning.simulation.comparison import simulate_strategy
from wavelet.planning.simulation.workload import Workload
from wavelet.tools.bench.scripts import print_markdown
from wavelet.tools.bench.two_ranks.systems import NUM_WAVES

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from helpers import harness
from papers.two_hosts.tables import LINKS, TITLES, Case, seconds_of, turns_of

SYSTEMS = "ddp", "default", "exact", "neighbour", "predicted", "no-kernels"
MORE_RANKS = 8, 64


def workload_of(case: Case, link: str, system: str) -> Workload:
    """Return the recorded workload of a system without an exchange, scaled to the steps of its rounds."""
    workload = Workload.from_json(case["workloads"][system])
    steps = [seconds for turn in turns_of(case, link, system) for rank in turn["steps"] for seconds in rank]
    mean = fmean(steps)
    variation = tuple(seconds / mean for seconds in steps)
    return replace(workload, layers=workload.layers.scaled(mean / workload.layers.compute, variation))


def simulate(case: Case, link: str, system: str, num_ranks: int) -> float:
    """Return the seconds of a step."""
    is_fast = system in ("default", "exact") or case["overlaps"].get(system) == "exchange"
    workload = workload_of(case, link, "computing" if is_fast else "plain")
    if system == "ddp":
        strategy = strategies.wait_free(case["bucket_mb"] * 2**20)
    elif system == "default":
        strategy = strategies.default(workload, BUCKET_BYTES)
    elif system == "exact":
        strategy = strategies.exact_waves(workload, BUCKET_BYTES)
    elif is_fast:
        strategy = strategies.fast_waves(workload, NUM_WAVES, BUCKET_BYTES, predicts=system == "predicted")
    else:
        strategy = strategies.waves(NUM_WAVES, BUCKET_BYTES)
    stored = case["clusters"][link]
    cluster = Cluster(**stored | {"inter": Link(**stored["inter"])}).resized(num_ranks)
    return simulate_strategy(strategy, workload.layers, cluster, workload.layers.compute).seconds


def rows_of(case: Case, link: str) -> list[list[str]]:
    """Return a row for each system that was measured over the link. The simulator needs the system "computing"."""
    if "computing" not in case["workloads"]:
        return []
    measured = {system: fmean(seconds) for system in SYSTEMS if (seconds := seconds_of(case, link, system))}
    larger = {system: [simulate(case, link, system, count) for count in MORE_RANKS] for system in measured}
    rows = []
    for system, seconds in measured.items():
        simulated = simulate(case, link, system, harness.NUM_RANKS)
        compared = f"{seconds:.2f}", f"{simulated:.2f}", f"{simulated / seconds - 1:+.0%}"
        computed = (f"{own:.2f} ({ddp / own:.2f} ×)" for own, ddp in zip(larger[system], larger["ddp"], strict=True))
        rows.append([f"{case['title']}: {TITLES[system]}", *compared, *computed])
    return rows


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("results", type=Path, nargs="?", default=Path(__file__).with_name("results.json"))
    parser.add_argument("--link", choices=LINKS, default="limited")
    given = parser.parse_args(arguments)
    rows = [row for case in harness.read_cases(given.results).values() for row in rows_of(case, given.link)]
    if not rows:
        parser.error(f"{given.results} has no rounds over the {given.link} link: measure them with run.py")
    columns = "", "measured", "simulated", "error", *(f"{count} ranks, computed" for count in MORE_RANKS)
    print_markdown(f"Mean seconds for a batch (and speed relative to DDP), {given.link} link", columns, rows)


if __name__ == "__main__":
    main()
