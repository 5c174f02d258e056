"""Run many programs: ``python -m tests.programs.images FIRST_SEED END_SEED [FRONT_END ...]``.

Each program runs through all front ends that are named. Without any, the programs take the four in turn. The command
fails if one differs without a warning, raises or crashes. The name ``evaluation`` runs them through
`wavelet.Evaluator`, and ``optimize`` through `wavelet.optimize` in a plain loop.
"""

import os
import sys
from collections import Counter
from contextlib import closing

os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
os.environ["WAVELET_RAISE_FAULTS"] = "1"

from tests.programs.front_ends import front_end_of

from .program import Program
from .worker import Worker


def report(front_end, seed, outcome):
    if outcome.failure:
        print(f"{outcome.failure.upper()} {seed} {front_end}: {outcome.details}\n    {Program.of(seed)}")
    if outcome.excuse:
        print(f"excused {seed} {front_end}: {outcome.excuse}")
    if outcome.warning:
        print(f"warned {seed} {front_end}: {outcome.warning}")
    if outcome.reason and not outcome.keeps_kernels:
        print(f"no kernels {seed} {front_end}: {outcome.reason}")
    sys.stdout.flush()


first, end, *named = sys.argv[1:]
outcomes = []
with closing(Worker()) as worker:
    for seed in range(int(first), int(end)):
        for front_end in named or [front_end_of(seed)]:
            outcomes.append(worker.compare_through(front_end, seed))
            report(front_end, seed, outcomes[-1])

wrong = Counter(outcome.failure for outcome in outcomes if outcome.is_wrong)
counts = {
    "programs": len(outcomes),
    "differ without a warning": wrong["differs"],
    "differ with a warning": sum(bool(outcome.failure) for outcome in outcomes) - wrong.total(),
    "raise": wrong["raises"],
    "crash": wrong["crashes"],
    "warn": sum(bool(outcome.warning) for outcome in outcomes),
    "keep the kernels": sum(outcome.keeps_kernels for outcome in outcomes),
    **Counter(f"are excused because {outcome.excuse}" for outcome in outcomes if outcome.excuse),
}
for text, count in counts.items():
    print(f"{count:5} {text}")
sys.exit(bool(wrong))
