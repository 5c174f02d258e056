"""Compare Wavelet's gradient with the plain loop's for every architecture of the installed transformers.

    python -m tests.architectures --table
    python -m tests.architectures --only llama t5 --json some.json

Each architecture is built from its default configuration, shrunk to about two layers of width 64, with random weights
and no dropout. It is scheduled as a large model would be, once with its own loss and once with the square of that loss,
which cannot be split. Nothing is downloaded.

The exit status is 1 if a gradient differs from the plain loop's by more than 5e-4, if an audit's plain loop differs as
much from a real one, if the engine crashes, or if it misreports the work that it saves or the reason.
"""

from __future__ import annotations

import argparse
import gc
import os
import sys
import warnings
from functools import partial
from pathlib import Path

os.environ["HF_HUB_OFFLINE"] = "1"  # some default configurations would download their parts

import torch
import transformers

from wavelet.tools.report.machine import available_cores, versions

from . import results
from .examining import examine
from .summary import progress_line, summary, violations
from .table import write_table
from .tasks import all_names
from .workers import run_all

HERE = Path(__file__).resolve().parent
PAGE = HERE.parents[1] / "docs" / "models.md"
OBJECTS_PER_COLLECTION = 100_000
"""A worker lives for seconds, so it can collect garbage far less often than after Python's default of 700."""


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.architectures", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", nargs="+", metavar="NAME", help="model types to run, even if they have results")
    parser.add_argument("--json", type=Path, default=HERE / "results.json", help="the results, which are resumed")
    parser.add_argument("--restart", action="store_true", help="discard the results in that file")
    parser.add_argument("--table", action="store_true", help="write the table of docs/models.md at the end")
    parser.add_argument("--workers", type=int, default=available_cores(), help="processes; by default one per core")
    parser.add_argument("--waves", type=int, choices=(1, 2), default=1, help="threads under the model's own loss")
    parser.add_argument("--timeout", type=float, default=180, help="seconds for each architecture")
    options = parser.parse_args()
    if options.workers < 1 or options.timeout <= 0:
        parser.error("--workers and --timeout must be positive")
    if unknown := {*(options.only or ())} - {*all_names()}:
        parser.error(f"no task has {', '.join(sorted(unknown))}")
    return options


def warm_up() -> None:
    """Do once what each process would repeat, above all imports. One thread is fastest here, and safe to fork."""
    transformers.logging.set_verbosity(transformers.logging.CRITICAL)
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    gc.set_threshold(OBJECTS_PER_COLLECTION)
    list(examine("mixtral"))
    gc.freeze()


def comparable(setup: results.Record) -> results.Record:
    """Leave out whether the checkout has changes, since writing the results is one."""
    return setup | {"git_commit": (setup["git_commit"] or "").removesuffix("-dirty")}


def main() -> int:
    options = parse_options()
    current = versions() | {"transformers": transformers.__version__, "waves": options.waves}
    resumes = options.json.exists() and not options.restart
    setup, records = results.load(options.json) if resumes else (current, {})
    if names := options.only or [name for name in all_names() if name not in records]:
        if comparable(setup) != comparable(current):
            sys.exit(f"{options.json} was measured with {setup}. Pass --restart, or another file as --json.")
        warm_up()
    job = partial(examine, waves=options.waves)
    for record in run_all(names, job, num_workers=options.workers, timeout=options.timeout):
        records[record["name"]] = record
        results.save(options.json, setup, records.values())
        print(progress_line(record), flush=True)

    print(f"The results are of commit {setup['git_commit']}.")
    print(summary(list(records.values())))
    if options.table:
        write_table(PAGE, setup, list(records.values()))
    return int(any(any(violations(record)) for record in records.values()))


if __name__ == "__main__":
    sys.exit(main())
