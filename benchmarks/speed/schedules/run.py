"""The default against microbatches, and against the default without each compiled kernel.

python benchmarks/speed/schedules/run.py DATA [--cases lora t5] [--json FILE]

DATA holds the data files. The engines share one model and take turns on the same batches. A turn is one forward and
backward, without the update and the check of microbatches. Memory is the peak of the tensors that it allocates.
On an AMD processor with AVX-512, a further column turns the matrix multiplication kernel off.
"""

from __future__ import annotations

import argparse
import csv
import gc
import itertools
import random
import re
import statistics
import sys
import time
import warnings
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch

import wavelet
from wavelet.devices import allocator, num_samples
from wavelet.jobs import FineTuning, load, suite
from wavelet.jobs.pretrained import classification_loss, load_model, load_tokenizer
from wavelet.jobs.tokens import IGNORED
from wavelet.tools.bench.scripts import print_markdown, spread
from wavelet.tools.bench.turns import speedups, take_turns

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers.harness import read_cases, store_case

T5, T5_BATCH_SIZE = "google-t5/t5-small", 16
WAYS: dict[str, dict[str, Any]] = {
    "Chosen microbatches": {"microbatches": "auto"},
    "2 microbatches": {"microbatches": 2},
    "4 microbatches": {"microbatches": 4},
    "Only trimmed": {"microbatches": "auto", "skip": False},
    "Torch's attention": {"fast_attention": False},
    "Torch's products": {"fast_products": False},
}


def model_loss_and_batches(name: str, data: str, count: int) -> tuple[Any, Any, list[Any]]:
    """T5 writes the intent of each text of Banking77. The other names are those of ``wavelet bench``."""
    if name != "t5":
        job = load(name, seed=0, fine_tuning=FineTuning(data))
        return job.model, job.loss, list(itertools.islice(wavelet.LoaderPosition(job.loader), count))
    with suite.data_file("minilm", data).open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    tokenizer, draw, batches = load_tokenizer(T5, None), random.Random(0), []
    for _ in range(count):
        drawn = draw.sample(rows, T5_BATCH_SIZE)
        intents = [row["category"].replace("_", " ") for row in drawn]
        batch = dict(tokenizer([row["text"] for row in drawn], text_target=intents, padding=True, return_tensors="pt"))
        batch["labels"][batch["labels"] == tokenizer.pad_token_id] = IGNORED
        batches.append(batch)
    return load_model("AutoModelForSeq2SeqLM", T5, 0), classification_loss, batches


def can_be_split(model: Any, loss: Any, batch: Any) -> bool:
    """Whether the loss passes the check of microbatches."""
    with warnings.catch_warnings(), wavelet.Wavelet(model, None, loss, microbatches=2) as engine:
        warnings.simplefilter("ignore", wavelet.ScheduleWarning)
        engine.backward(batch)
        return any(finding.weightings for finding in engine.runtime.runner.chooser.findings.values())


def is_alternative(options: dict[str, Any], default: Any, batch: Any, *, may_split: bool) -> bool:
    """Whether these options keep the gradient, and may run the batch in another way than the default has."""
    schedule = default.schedule
    if "fast_attention" in options:
        return "fast attention" in schedule.rewritten
    if "fast_products" in options:
        return "fast products" in schedule.rewritten
    return may_split and (options["microbatches"] == "auto" or options["microbatches"] <= num_samples(batch))


def measure(name: str, data: str, rounds: int) -> dict[str, list[Any]]:
    model, loss, (first, *batches) = model_loss_and_batches(name, data, 1 + rounds)

    def turn(way: str, number: int) -> dict[str, Any]:
        engine = engines[way]
        model.zero_grad()
        allocator.reset_peak()
        resting, checks = allocator.pool_stats().allocated, engine.runtime.rehearsals.seconds
        started = time.perf_counter()
        engine.backward(batches[number])
        seconds = time.perf_counter() - started - (engine.runtime.rehearsals.seconds - checks)
        return {"seconds": seconds, "bytes": allocator.pool_stats().peak - resting, "schedule": str(engine.schedule)}

    with ExitStack() as stack:
        default = stack.enter_context(wavelet.Wavelet(model, None, loss))
        default.backward(first)
        engines: dict[str, Any] = {"Default": default}
        may_split = can_be_split(model, loss, first)
        for way, options in WAYS.items():
            if is_alternative(options, default, first, may_split=may_split):
                engines[way] = stack.enter_context(wavelet.Wavelet(model, None, loss, **options))
                engines[way].backward(first)  # its check would count in the memory of a turn
        return take_turns(engines, rounds, turn)


def cell(turns: list[Any], of_default: list[Any]) -> str:
    speeds = speedups((turn["seconds"] for turn in turns), over=(turn["seconds"] for turn in of_default))
    memory = statistics.median(turn["bytes"] / other["bytes"] for turn, other in zip(turns, of_default, strict=True))
    return f"{spread(speeds)} / {memory:.1f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data")
    of_texts = [name for name in (*suite.IN_MEAN, *suite.LONG) if suite.JOBS[name].file]
    parser.add_argument("--cases", nargs="+", choices=[*suite.JOBS, "t5"], default=["t5", *of_texts])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args()
    allocator.install_pool()
    torch.set_flush_denormal(True)
    for name in given.cases:
        gc.collect()
        found = measure(name, given.data, given.rounds)
        store_case(given.json, name, found)
        print(f"{name}: {found['Default'][-1]['schedule']}", flush=True)
    report(read_cases(given.json))


def report(cases: dict[str, Any]) -> None:
    rows = []
    for name, found in cases.items():
        chosen = statistics.mode(
            re.findall(r"whole batches|\d+ microbatches", turn["schedule"])[0] for turn in found["Default"]
        )
        rows.append(
            [f"`{name}`", chosen, *(cell(found[way], found["Default"]) if way in found else "" for way in WAYS)]
        )
    print_markdown("Speed / memory, relative to the default", ["Job", "Default", *WAYS], rows)


if __name__ == "__main__":
    main()
