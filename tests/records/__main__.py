"""Records the schedule, the number of checks and the gradient's bits of each step, or compares them with a record.

The bits depend on the CPU and on torch, so record on your machine before a change, and compare after it.
"""

import argparse
import hashlib
import itertools
import json
import sys
import warnings
from contextlib import nullcontext
from pathlib import Path

import torch

import wavelet
from tests.families.families import NUM_SAMPLES, families
from tests.families.training import made
from wavelet.jobs import FineTuning, load, suite
from wavelet.testing import as_large_model
from wavelet.tools.report.machine import machine

RECORD = Path(__file__).with_name("record.json")
FAMILY_STEPS = 4
JOB_STEPS = 2


def steps_of(model, optimizers, loss, batches, **options):
    """Train, and describe each step in one line."""
    lines = []
    with wavelet.Wavelet(model, optimizers, loss, **options) as engine:
        for batch in batches:
            engine.backward(batch)
            bits = hashlib.sha256()
            for parameter in model.parameters():
                if parameter.grad is not None:
                    bits.update(parameter.grad.to_dense().flatten().view(torch.uint8).numpy())
            schedule, num_checks = engine.schedule, engine.runtime.rehearsals.num_checks
            lines.append(f"{bits.hexdigest()[:12]}, {num_checks} checks, {schedule.rewritten}, {schedule}")
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
    return lines


def family_runs():
    """Yield the name and the steps of each model family: at its own size, as a large model, and with each request."""
    variants = [
        ("", nullcontext, {}),
        (", as large", as_large_model, {}),
        (", microbatches", as_large_model, {"microbatches": "auto"}),
        (", 1x", as_large_model, {"budget": "1x"}),
    ]
    for family in families():
        if family.options.get("compile"):  # compiling takes longer than all other families together
            continue
        torch.manual_seed(2)
        batches = [family.batch(NUM_SAMPLES) for _ in range(FAMILY_STEPS)]
        for suffix, scale, options in variants:
            model, loss, optimizers = made(family)
            with scale():
                yield family.name + suffix, steps_of(model, optimizers, loss, batches, **family.options | options)


def job_runs(data):
    """Yield the same for the pretrained jobs."""
    for name in suite.IN_MEAN:
        job = load(name, seed=0, fine_tuning=FineTuning(data))
        batches = list(itertools.islice(job.loader, JOB_STEPS))
        yield name, steps_of(job.model, [job.optimizer], job.loss, batches)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.records", description=__doc__)
    parser.add_argument("action", choices=["record", "compare"])
    parser.add_argument("--data", help="the folder with the data files of the pretrained jobs; without it, none runs")
    parser.add_argument("--file", type=Path, default=RECORD)
    options = parser.parse_args()
    if options.action == "compare" and not options.file.exists():
        parser.error(f"there is no {options.file}: run `record` before the change")
    warnings.simplefilter("ignore")
    torch.set_num_threads(2)
    runs = dict(itertools.chain(family_runs(), job_runs(options.data) if options.data else ()))
    if options.action == "record":
        record = {"machine": machine(), "torch": torch.__version__, "runs": runs}
        options.file.write_text(json.dumps(record, indent=1) + "\n", encoding="utf-8")
        return 0
    recorded = json.loads(options.file.read_text(encoding="utf-8"))["runs"]
    changed = [name for name, steps in runs.items() if steps != recorded.get(name)]
    for name in changed:
        pairs = itertools.zip_longest(recorded.get(name, ()), runs[name])
        number, (before, now) = next((number, pair) for number, pair in enumerate(pairs) if pair[0] != pair[1])
        print(f"{name}, step {number}:\n  recorded: {before}\n  now:      {now}")
    print(f"{len(runs) - len(changed)} of {len(runs)} runs are as recorded")
    return 1 if changed else 0


if __name__ == "__main__":
    sys.exit(main())
