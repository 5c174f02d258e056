"""Compare programs on the emulated GPU with the plain loop, for every architecture of the installed transformers.

    python -m tests.architectures.programs [--record] [NAME ...]

An architecture is *packed* if any of its blocks runs on packed rows from graphs, and else *dense* if any runs from
graphs. The exit status is 1 if a run crashes or differs, or has lost the outcome that `programs.json` holds for it.
"""

import argparse
import copy
import gc
import json
import os
import sys
import warnings
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

if __name__ == "__main__":
    os.environ["HF_HUB_OFFLINE"] = "1"  # some default configurations would download their parts

import torch
import transformers

import wavelet
from tests import emulated_cuda
from tests.tape.programs.pairs import CUDA, DENSE, PACKED, batch_of, model_of, with_programs
from wavelet.devices import move
from wavelet.tools.report.machine import available_cores

from .cases import describe, find_case
from .plain import TOLERANCE, Result, difference, own_loss, plain_loop, take_result
from .tasks import all_names, tasks_of
from .workers import Record, run_all

OUTCOMES = Path(__file__).with_name("programs.json")
GAINS = "no program", "dense", "packed"
"""The right outcomes, from the worst on."""
SECONDS_FOR_EACH = 120


def examine(name: str) -> Iterator[Record]:
    """Yield the outcome that holds if the process ends early, and then the true one."""
    yield {"outcome": "not built"}
    case = find_case(name, tasks_of(name), {})
    if case is None:
        return
    model, batches = case.model.to(CUDA), [move(batch, CUDA) for batch in case.batches.values()]
    batches = [*batches[:2], batches[0]]  # the last one is launched without a capture
    try:
        wanted = plain_loop(model, batches)
    except Exception as error:  # the emulation lacks one of its kernels
        yield {"detail": describe(error)}
        return
    yield {"outcome": "crashes"}
    try:
        optimized, found = wavelet.optimize(copy.deepcopy(model), skip=True), []
        with with_programs():
            for batch in batches:
                loss = own_loss(optimized, copy.deepcopy(batch))
                loss.backward()
                found.append(take_result(optimized, loss.detach()))
        savings = wavelet.savings(optimized)
        error, place = max(map(difference, map(on_host, found), map(on_host, wanted), strict=True))
    except Exception as error:
        yield {"detail": describe(error)}
        return
    outcome = "packed" if savings.programs[PACKED] else "dense" if savings.programs[DENSE] else "no program"
    causes = [*savings.without_programs, *savings.unoptimized, *(f"replay for {c.operator}" for c in savings.replays)]
    if error > TOLERANCE:
        outcome, causes = "WRONG", [f"{error} in {place}"]
    yield {"outcome": outcome, "detail": "; ".join(causes)}


def on_host(result: Result) -> Result:
    return Result(result.loss, *(move(tensors, torch.device("cpu")) for tensors in result[1:]))


def stored_outcomes() -> dict[str, str]:
    by_outcome = json.loads(OUTCOMES.read_text("utf-8")) if OUTCOMES.exists() else {}
    return {name: outcome for outcome, names in by_outcome.items() for name in names.split()}


def is_loss(outcome: str, stored: str | None) -> bool:
    if outcome not in GAINS:
        return outcome != "not built" or stored is not None
    return stored is not None and GAINS.index(outcome) < GAINS.index(stored)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=all_names(), metavar="NAME", help="model types; by default all")
    parser.add_argument("--workers", type=int, default=available_cores(), help="processes; by default one per core")
    parser.add_argument("--record", action="store_true", help="store the right outcomes")
    options = parser.parse_args()

    transformers.logging.set_verbosity(transformers.logging.CRITICAL)
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    emulated_cuda.install()
    with torch.no_grad(), with_programs():  # for the imports of each process; a fork would lose autograd's threads
        wavelet.optimize(model_of("llama"), skip=True)(**batch_of("llama", 0))
    gc.freeze()
    stored, outcomes, losses = stored_outcomes(), Counter(), []
    for record in run_all(options.names, examine, num_workers=options.workers, timeout=SECONDS_FOR_EACH):
        name, outcome = record["name"], record["outcome"]
        outcomes[outcome] += 1
        print(f"{name:32} {outcome:11} {record['detail'] if outcome != 'not built' else ''}", flush=True)
        if is_loss(outcome, stored.get(name)):
            losses.append(name)
        if options.record and outcome in GAINS:
            stored[name] = outcome
            by_outcome = {gain: " ".join(sorted(key for key in stored if stored[key] == gain)) for gain in GAINS}
            OUTCOMES.write_text(json.dumps(by_outcome, indent=2) + "\n", encoding="utf-8")
    print(", ".join(f"{outcome}: {count}" for outcome, count in outcomes.most_common()), f"\nLosses: {losses}")
    return int(bool(losses))


if __name__ == "__main__":
    sys.exit(main())
