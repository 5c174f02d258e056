"""Measures the related systems on the problems that they were designed for. README.md explains the results.

    python benchmarks/papers/related/run.py FOLDER
    python benchmarks/papers/related/run.py FOLDER --cases gossip biased osdp

Each case replaces only its own entry of the results. The cases gossip, biased and osdp measure wall time, and osdp
needs Linux and root for its simulated hosts.
"""

import argparse
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness
from papers.related import epoch, osdp, private, ssd_sgd, stragglers

SUBJECTS = {
    "gossip": (stragglers.measure_gossip, stragglers.report),
    "biased": (stragglers.measure_biased, stragglers.report),
    "private": (private.measure, private.report),
    "ssd-sgd": (ssd_sgd.measure, ssd_sgd.report),
    "osdp": (lambda folder: osdp.measure(), osdp.report),
    "epoch": (epoch.measure, epoch.report),
}
"""For each case, the function that measures it from the data folder, and the function that prints its result."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, nargs="?", help="with the data; without it, print the stored results")
    parser.add_argument("--cases", nargs="+", choices=SUBJECTS, default=list(SUBJECTS))
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args()
    for name in ("banking77-train.csv", "banking77-test.csv") if given.folder else ():
        if not (given.folder / name).is_file():
            parser.error(f"{given.folder} has no {name}: see benchmarks/speed/text/README.md")
    for case in given.cases:
        measure, report = SUBJECTS[case]
        if given.folder:
            harness.store_case(given.json, case, measure(given.folder))
        if result := harness.read_cases(given.json).get(case):
            report(result)


if __name__ == "__main__":
    main()
