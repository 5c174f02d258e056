"""The simulator against the DDP and default rows of two_ranks/results.json, and what it computes for up to 64 ranks.

    python benchmarks/multi_rank/simulated_ranks/run.py [RESULTS]

Its inputs are the two rows without exchange and a bare all-reduce on the link. Nothing is fitted to the rows that it
predicts. The comparison covers the batches that the rows without exchange have run, with their checks and audits.
The figures for more ranks leave those out, since they are far rarer in a long run than in its first steps.
"""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

from wavelet.exchange.buckets import BUCKET_BYTES
from wavelet.planning.simulation import strategies
from wavelet.planning.simulation.cluster import Cluster, Link
from wavelet.planning.simulation.comparison import simulate_strategy
from wavelet.planning.simulation.workload import Workload
from wavelet.tools.bench import scripts

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness
from helpers.two_ranks import elapsed

INPUTS = {"ddp": "plain", "default": "computation"}
TITLES = {"ddp": "DDP", "default": "Wavelet"}
NUM_RANKS = (2, 4, 8, 16, 32, 64)


def simulate(case: dict[str, Any], row: str) -> tuple[float, list[float]]:
    """Return a row's seconds per step for the batches that the two ranks had, and for random ones on `NUM_RANKS`."""
    local = case["rows"][INPUTS[row]]
    workload = Workload.from_json(local["workload"])
    cluster = Cluster(**case["cluster"] | {"inter": Link(**case["cluster"]["inter"])})
    if row == "ddp":
        strategy = strategies.wait_free(case["rows"][row]["bucket_mb"] * 2**20)
    else:
        strategy = strategies.default(workload, BUCKET_BYTES)

    def seconds(cluster: Cluster, variation: tuple[float, ...] = ()) -> float:
        return simulate_strategy(strategy, replace(workload.layers, variation=variation), cluster, typical).seconds

    typical = workload.layers.compute
    steps = [step for ranks in local["rounds"] for step in zip(*(each["seconds"] for each in ranks), strict=True)]
    paired = fmean(seconds(replace(cluster, speeds=tuple(typical / each for each in step))) for step in steps)
    return paired, [seconds(cluster.resized(count), workload.layers.variation) for count in NUM_RANKS]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "measured", type=Path, nargs="?", default=Path(__file__).parents[1] / "two_ranks" / "results.json"
    )
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args()
    path = given.measured
    compared, extended = [], []
    for name, case in harness.read_cases(path).items():
        rows, larger = case["rows"], {}
        for row, local in INPUTS.items():
            if row in rows and "workload" in rows.get(local, {}):
                simulated, larger[row] = simulate(case, row)
                measured = fmean(map(elapsed, rows[row]["rounds"][: len(rows[local]["rounds"])]))
                title = f"{name}, {TITLES[row]}"
                result = {
                    "measured_commit": case["versions"]["git_commit"],
                    "measured_seconds": measured,
                    "simulated_seconds": simulated,
                    "simulated_seconds_by_ranks": dict(zip(NUM_RANKS, larger[row], strict=True)),
                }
                harness.store_case(given.json, title, result)
                compared.append([title, f"{measured:.2f}", f"{simulated:.2f}", f"{simulated / measured - 1:+.0%}"])
                extended.append([title, *(f"{each:.2f}" for each in larger[row])])
        if len(larger) == len(INPUTS):
            extended.append(
                [f"{name}, speedup", *(f"{ddp / own:.2f} ×" for ddp, own in zip(*larger.values(), strict=True))]
            )
    if not compared:
        parser.error(f"{path} has nothing to compare: measure the rows ddp, default, plain and computation")
    scripts.print_markdown("Seconds per step on two ranks", ("", "measured", "simulated", "error"), compared)
    scripts.print_markdown("Seconds per step by ranks: computed, not measured", ("", *map(str, NUM_RANKS)), extended)


if __name__ == "__main__":
    main()
