"""Compare the gradient of `wavelet.optimize` with the plain loop's for every architecture that trains in the sweep.

    python -m tests.architectures.optimized
    python -m tests.architectures.optimized llama t5

Each architecture gets three or four kinds of batch. It *skips* if it makes under 95% of the multiplications of its
linear layers for each of them, and no replay repeats one of those.

The exit status is 1 if a run crashes, or if a gradient differs by more than 5e-4. Rounding *flips ReLUs* in a deep
network, so a larger difference is excused if there is none in float64, and every kernel passes an audit in float32.
"""

from __future__ import annotations

import argparse
import copy
import gc
import os
import sys
import warnings
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

os.environ["HF_HUB_OFFLINE"] = "1"  # some default configurations would download their parts

import torch
import transformers

import wavelet
from wavelet.testing import as_large_model
from wavelet.tools.report.machine import available_cores

from . import results
from .cases import Case, describe, find_case
from .plain import TOLERANCE, difference, own_loss, plain_loop, take_result
from .tasks import tasks_of
from .workers import Record, run_all

MAX_SHARE = 0.95
SECONDS_FOR_EACH = 180


def examine(name: str) -> Iterator[Record]:
    case = find_case(name, tasks_of(name), {})
    assert case is not None
    errors, shares, causes = [], [], []
    try:
        model = wavelet.optimize(copy.deepcopy(case.model))
        for batch, wanted in zip(case.batches.values(), case.wanted, strict=True):
            before = wavelet.savings(model)
            with as_large_model():
                loss = own_loss(model, copy.deepcopy(batch))
                loss.backward()
            errors.append(difference(take_result(model, loss.detach()), wanted))
            savings = wavelet.savings(model)
            plain = savings.plain_multiplications - before.plain_multiplications
            shares.append((savings.multiplications - before.multiplications) / plain if plain else 1.0)
        if savings.repeated_multiplications:
            causes = [f"{cause.operator} at {Path(cause.file).name}:{cause.line}" for cause in savings.replays]
    except Exception as error:
        yield {"outcome": "crashes", "detail": describe(error)}
        return
    error, place = max(errors)
    if error > TOLERANCE and is_only_rounding(case):
        yield {"outcome": "flips ReLUs", "detail": f"{error} in {place}"}
    elif error > TOLERANCE:
        yield {"outcome": "WRONG", "detail": f"{error} in {place}"}
    elif causes:
        yield {"outcome": "replays", "detail": ", ".join(causes) + f" {[round(share, 2) for share in shares]}"}
    else:
        yield {
            "outcome": "skips" if max(shares) < MAX_SHARE else "computes all",
            "detail": f"{case.task}, {max(shares):.0%}",
        }


def is_only_rounding(case: Case) -> bool:
    """Whether the gradient is right in float64, and each kernel, which float64 does not get, passes an audit."""

    def double(value: Any) -> Any:
        return value.double() if isinstance(value, torch.Tensor) and value.is_floating_point() else value

    precise = copy.deepcopy(case.model).double()
    batches = [{name: double(value) for name, value in batch.items()} for batch in case.batches.values()]
    wanted = plain_loop(precise, batches)
    with as_large_model():
        found = plain_loop(wavelet.optimize(precise), batches)
        plain_loop(wavelet.optimize(copy.deepcopy(case.model), audit=1), list(case.batches.values()))
    return max(map(difference, found, wanted))[0] <= TOLERANCE


def main() -> int:
    _, stored = results.load(Path(__file__).with_name("results.json"))
    known = [name for name, record in stored.items() if "task" in record]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=known, metavar="NAME", help="model types; by default all")
    parser.add_argument("--workers", type=int, default=available_cores(), help="processes; by default one per core")
    options = parser.parse_args()

    transformers.logging.set_verbosity(transformers.logging.CRITICAL)
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    list(examine("mixtral"))  # once, for the imports and the kernels that each process would load
    gc.freeze()
    outcomes = Counter()
    for record in run_all(options.names, examine, num_workers=options.workers, timeout=SECONDS_FOR_EACH):
        outcome = record.get("outcome", "crashes")
        outcomes[outcome] += 1
        print(f"{record['name']:32} {outcome:13} {record.get('detail') or record['failures']}", flush=True)
    print(", ".join(f"{outcome}: {count}" for outcome, count in outcomes.most_common()))
    return int(bool(outcomes["WRONG"] or outcomes["crashes"]))


if __name__ == "__main__":
    sys.exit(main())
