"""What the checks and the audits cost a run of 3,000 steps, in time and in peak resident memory.

python benchmarks/overhead/audits/run.py DATA [--cases minilm lora] [--json FILE]

DATA holds the data files. Each job trains on its first batches, and then makes the checks and audits of all further
batches without training on them. The time of a step is the mean over some batches that had neither. Memory is compared
with that of training on those batches and on the run's largest. It needs Linux.

Only a batch that trains can show that its program is new. --trained 300 includes the audits that this causes.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import torch

import wavelet
from wavelet.batch.cost import elements_of
from wavelet.devices.allocator import give_back
from wavelet.jobs import FineTuning, load, suite
from wavelet.tools.bench.scripts import print_markdown
from wavelet.tools.report.machine import peak_resident_bytes

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers.harness import call, read_cases, run_script, store_case

RUN_STEPS = 3000
TRAINED_STEPS = 3
"""The optimizer then has its state, and the audit after the first update has run."""
TIMED_STEPS = 5


def measure(name: str, data: str, trained: int) -> dict[str, Any]:
    torch.set_flush_denormal(True)
    job = load(name, seed=0, fine_tuning=FineTuning(data))
    audits, timed = {}, []
    largest = None
    with wavelet.Wavelet(job.model, job.optimizer, job.loss, clip_grad_norm=1.0) as engine:
        runtime: Any = engine.runtime
        for number, batch in enumerate(itertools.islice(wavelet.LoaderPosition(job.loader), RUN_STEPS)):
            if number < trained:
                engine.step(batch)
            else:
                runtime.check_without_training(batch)
            if audit := engine.schedule.audit:
                audits[audit.batch] = audit.error
            if len(timed) < TIMED_STEPS:
                timed.append(batch)
            largest = batch if largest is None else max(largest, batch, key=elements_of)
        check_seconds = runtime.check_seconds
        engine.step(largest)
        peak_with_checks = peak_resident_bytes()

        give_back()
        Path("/proc/self/clear_refs").write_text("5", encoding="utf-8")  # the peak starts anew
        num_checks = runtime.num_checks
        engine.step(largest)
        steps = []
        for batch in timed:
            started = time.perf_counter()
            engine.step(batch)
            steps.append(time.perf_counter() - started)
        assert runtime.num_checks == num_checks, "a timed step had a check"
        step = statistics.fmean(steps)
        return {
            "step_seconds": steps,
            "check_seconds": check_seconds,
            "share": check_seconds / (check_seconds + RUN_STEPS * step),
            "audits": audits,
            "peak_bytes": {"with checks": peak_with_checks, "without": peak_resident_bytes()},
            "schedule": str(engine.schedule),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data")
    parser.add_argument("--cases", nargs="+", choices=suite.JOBS, default=suite.IN_MEAN)
    parser.add_argument("--trained", type=int, default=TRAINED_STEPS, help="how many batches really train")
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args()
    for name in given.cases:
        found = call(measure, os.environ, name=name, data=given.data, trained=given.trained)
        store_case(given.json, name, {"trained": given.trained, **found})
        print(f"{name}: {found['schedule']}", flush=True)
    report(read_cases(given.json))


def report(cases: dict[str, Any]) -> None:
    rows = []
    for name, found in cases.items():
        with_checks, without = found["peak_bytes"].values()
        rows.append(
            [
                f"`{name}`",
                ", ".join(found["audits"]) or "none",
                f"{max(found['audits'].values(), default=0):.0e}",
                f"{found['share']:.1%}",
                f"{with_checks / without - 1:+.0%}",
            ]
        )
    columns = ["Job", "Audited batches", "Largest error", f"Of {RUN_STEPS:,} steps", "Peak memory"]
    print_markdown("Checks and audits", columns, rows)


if __name__ == "__main__":
    run_script(main)
