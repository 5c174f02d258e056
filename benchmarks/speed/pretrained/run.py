"""The jobs of ``wavelet bench pretrained``, stored one by one, and the geometric mean of all that are stored.

python benchmarks/speed/pretrained/run.py [DATA] [--cases minilm lora] [--json FILE]

DATA holds the data files. Without it, the script prints the stored results.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from wavelet.jobs import suite
from wavelet.tools.bench import scripts
from wavelet.tools.bench.paired.summary import means

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness

ROWS = {"tuned": "Tuned", "one-wave": "One wave", "default": "Default"}
GAINS = {"over_tuned": "Over tuned", "skipping": "Skipping", "second_wave": "Second wave"}


def measure(job: str, data: str, rounds: int) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder:
        path = f"{folder}/job.json"
        options = ["--data", data, "--rows", ",".join(ROWS), "--rounds", str(rounds), "--json", path]
        if code := subprocess.call([sys.executable, "-m", "wavelet", "bench", job, *options]):
            raise SystemExit(code)
        return harness.read_results(path)["paired"][0]


def ratios(summary: dict[str, Any]) -> list[str]:
    """Format the cells that a job and the mean have in common."""
    systems = ["{ratio:.2f} / {memory_ratio:.2f}".format_map(summary["rows"][row]) for row in ROWS]
    return [*systems, *(f"{summary['gains'][gain]['ratio']:.2f}" for gain in GAINS)]


def report(cases: dict[str, Any]) -> None:
    rows = []
    for name, job in cases.items():
        written = job["rows"]["written"]
        baseline = f"{written['samples_per_second']:.3g}, {written['peak_resident_bytes'] / 2**20:.0f}"
        speeds = "{lowest:.2f}–{highest:.2f}".format_map(job["rows"]["default"])
        rows.append([f"`{name}`", baseline, *ratios(job), speeds])
    if cases:
        rows.append([f"Geometric mean of all {len(cases)}", "", *ratios(means(list(cases.values()))), ""])
    columns = ["Job", "Written: samples/s, MiB", *ROWS.values(), *GAINS.values(), "Default: range"]
    scripts.print_markdown("Speed / memory, relative to the loop as written", columns, rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", nargs="?")
    parser.add_argument("--cases", nargs="+", choices=suite.JOBS, default=suite.BENCHMARK)
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args()
    for job in given.cases if given.data else ():
        harness.store_case(given.json, job, measure(job, given.data, given.rounds))
    report(harness.read_cases(given.json))


if __name__ == "__main__":
    main()
