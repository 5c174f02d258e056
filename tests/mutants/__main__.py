"""Disables each guard of the gradient in turn, and requires that its test fails. The checkout is never changed."""

import argparse
import random
import sys
import tempfile
import time
from collections import Counter
from fnmatch import fnmatchcase
from pathlib import Path

from .runner import BROKEN, FAILED, PASSED, Job, copy_checkout, preload, run_jobs
from .table import MUTANTS
from .validity import defect_of

VERDICTS = {FAILED: "killed", PASSED: "SURVIVED", BROKEN: "BROKEN"}


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="mutants to run, or patterns such as 'skipper-*'")
    parser.add_argument("--sample", type=int, metavar="N", help="run only so many of them, drawn at random")
    parser.add_argument("--seed", type=int, default=0, help="of that sample (default: %(default)s)")
    parser.add_argument("--jobs", type=int, default=2, help="processes at a time (default: %(default)s)")
    parser.add_argument("--verbose", action="store_true", help="also show the failure that kills each mutant")
    options = parser.parse_args()
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    for pattern in options.names:
        if not matching([pattern]):
            parser.error(f"no mutant is named {pattern!r}")
    mutants = matching(options.names or ["*"])
    if options.sample is not None:
        if not 1 <= options.sample <= len(mutants):
            parser.error(f"--sample must be from 1 to {len(mutants)}")
        mutants = random.Random(options.seed).sample(mutants, options.sample)
    if defects := [f"{mutant.name}: {defect}" for mutant in mutants if (defect := defect_of(mutant))]:
        sys.exit("\n".join(["These mutants cannot be run:", *defects]))

    started = time.monotonic()
    preload()
    with tempfile.TemporaryDirectory(prefix="wavelet-mutants-") as folder:
        copies = [copy_checkout(Path(folder).resolve() / str(number)) for number in range(options.jobs)]
        require_passing(sorted({mutant.test for mutant in mutants}), copies)
        counts = run_mutants(mutants, copies, is_verbose=options.verbose)
    print(
        f"{len(mutants)} mutants: {counts[FAILED]} killed, {counts[PASSED]} survived, {counts[BROKEN]} broken, "
        f"in {time.monotonic() - started:.0f} s"
    )
    return 0 if counts[FAILED] == len(mutants) else 1


def matching(patterns):
    return [mutant for mutant in MUTANTS if any(fnmatchcase(mutant.name, pattern) for pattern in patterns)]


def require_passing(tests, copies):
    """Exit unless all tests pass on the unchanged source, since their failures would otherwise prove nothing."""
    jobs = [Job(share) for number in range(len(copies)) if (share := tests[number :: len(copies)])]
    if errors := [outcome.message for _, outcome in run_jobs(jobs, copies) if outcome.status != PASSED]:
        sys.exit("\n".join(["These tests do not pass without a mutant:", *errors]))
    print(f"{len(tests)} tests pass without a mutant", flush=True)


def run_mutants(mutants, copies, *, is_verbose):
    """Print a verdict for each mutant, and return how many tests have ended with each status."""
    counts = Counter()
    for job, outcome in run_jobs([Job([mutant.test], mutant) for mutant in mutants], copies):
        counts[outcome.status] += 1
        print(f"{VERDICTS[outcome.status]:9}{job.mutant.name}", flush=True)
        if outcome.status != FAILED or is_verbose:
            print(f"{'':9}{outcome.message or job.mutant.test}", flush=True)
    return counts


if __name__ == "__main__":
    sys.exit(main())
