"""Measures `wavelet.Evaluator` against the plain loop under ``no_grad``, on the text jobs and the image jobs.

python benchmarks/speed/evaluation/run.py DATA [--cases minilm resnet18] [--rounds 6]

Each system has a process of its own, and evaluates the job's loss on the same batches. The tuned loop has the pool
allocator, and for images also channels-last. For classifiers, a further tuned loop sorts all texts by their length
before it makes its batches.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence

import wavelet
from wavelet.devices.allocator import install_pool
from wavelet.tools.bench.launch import Workers, pause
from wavelet.tools.bench.scripts import print_markdown, spread
from wavelet.tools.bench.turns import speedups, take_turns

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness, image_jobs
from speed.text import run as text_jobs

PLAIN, TUNED, SORTED, WAVELET = "As written", "Tuned", "Sorted", "Wavelet"
IMAGE_JOBS = image_jobs.JOBS | image_jobs.SMALL | image_jobs.LIGHT
ENCODER = "torch-encoder"
CASES = *text_jobs.CASES, *IMAGE_JOBS, ENCODER
PEERS = {"minilm": (TUNED, SORTED), "distilbert": (TUNED, SORTED), "resnet18": (TUNED,)}
SECONDS_PER_TURN = 1.5
"""A turn has as many batches as the plain loop evaluates in this time, and at least one."""
MAX_BATCHES_PER_TURN = 40
FIRST_BATCHES = 3
"""They are timed apart from the rounds, since they load the kernels and learn which layers need all rows."""
RESULTS = Path(__file__).with_name("results.json")

Batch = dict[str, Tensor]
Loss = Callable[[nn.Module, Batch], Tensor]


def torchs_encoder() -> nn.Module:
    """Return a classifier of MiniLM's size, made of torch's own layers."""
    layer = nn.TransformerEncoderLayer(384, 12, 1536, batch_first=True)
    return nn.Sequential(nn.Embedding(30522, 384), nn.TransformerEncoder(layer, 6), nn.Linear(384, 77))


def encoder_loss(model: Any, batch: Batch) -> Tensor:
    embedding, encoder, head = model
    hidden = encoder(embedding(batch["input_ids"]), src_key_padding_mask=batch["attention_mask"] == 0)
    return F.cross_entropy(head(hidden[:, 0]), batch["labels"])


def load_case(case: str, data: str) -> tuple[nn.Module, Loss, Any]:
    """Return the model, its loss and an iterator over its batches."""
    torch.manual_seed(0)
    torch.set_flush_denormal(True)
    if image_job := IMAGE_JOBS.get(case):
        return image_job.build(), image_job.loss, image_job.batches(sys.maxsize)
    job, batches = text_jobs.job_and_batches("minilm" if case == ENCODER else case, data, is_tuned=False)
    return (torchs_encoder(), encoder_loss, batches) if case == ENCODER else (job.model, job.loss, batches)


def sorted_by_length(batches: list[Batch]) -> list[Batch]:
    """Return as many batches of the same texts, each with texts of about one length."""
    samples = [
        {name: field[row, :length] if field.dim() > 1 else field[row] for name, field in batch.items()}
        for batch in batches
        for row, length in enumerate(batch["attention_mask"].sum(1))
    ]
    samples.sort(key=lambda sample: len(sample["input_ids"]))
    size = len(samples) // len(batches)

    def collate(values: list[Tensor]) -> Tensor:
        return pad_sequence(values, batch_first=True) if values[0].dim() else torch.stack(values)

    groups = (samples[start : start + size] for start in range(0, len(samples), size))
    return [{name: collate([sample[name] for sample in group]) for name in group[0]} for group in groups]


def serve(case: str, data: str, system: str, rounds: int, plan: str) -> None:
    """The worker of one system. The plain loop's writes the number of batches in a turn into the file ``plan``."""
    if system in (TUNED, SORTED):
        install_pool()
    model, loss, batches = load_case(case, data)
    model.eval()
    if system == TUNED and case in IMAGE_JOBS:
        model.to(memory_format=torch.channels_last)
    evaluate: Any = wavelet.Evaluator(model, loss) if system == WAVELET else partial(loss, model)

    @torch.no_grad()
    def timed(function: Any, turn: list[Batch]) -> dict[str, float]:
        started = time.perf_counter()
        losses = [function(batch).item() for batch in turn]
        return {"seconds": time.perf_counter() - started, "loss": statistics.fmean(losses)}

    first = list(itertools.islice(batches, FIRST_BATCHES))
    pause("ready")
    first_seconds = [timed(evaluate, [batch])["seconds"] for batch in first]
    if system == PLAIN:
        Path(plan).write_text(str(max(1, min(MAX_BATCHES_PER_TURN, round(SECONDS_PER_TURN / min(first_seconds))))))
    later = list(itertools.islice(batches, rounds * int(Path(plan).read_text())))
    if system == SORTED:
        later = sorted_by_length(later)
    pause("started", seconds=first_seconds)
    for number in range(rounds):
        pause("turn", **timed(evaluate, later[number::rounds]), schedule=str(getattr(evaluate, "schedule", "")))


def measure(case: str, data: str, rounds: int) -> dict[str, Any]:
    systems = PLAIN, *PEERS.get(case, ()), WAVELET
    with ExitStack() as stack:
        plan = str(Path(stack.enter_context(tempfile.TemporaryDirectory()), "batches"))
        launch = partial(harness.launch_of, serve, os.environ, case=case, data=data, rounds=rounds, plan=plan)
        workers = {system: stack.enter_context(Workers([launch(system=system)], timeout=None)) for system in systems}
        for worker in workers.values():
            worker.receive()
        starts = {system: worker.turn()[0] for system, worker in workers.items()}
        turns = take_turns(systems, rounds, lambda system, _: workers[system].turn()[0])
    return {
        "seconds": {system: [turn["seconds"] for turn in turns[system]] for system in systems},
        "loss": {system: statistics.fmean(turn["loss"] for turn in turns[system]) for system in systems},
        "first_seconds": {system: starts[system]["seconds"] for system in systems},
        "schedule": turns[WAVELET][-1]["schedule"],
    }


def row_of(case: str, result: dict[str, Any]) -> list[str]:
    seconds, loss = result["seconds"], result["loss"]
    speeds = [
        spread(speedups(seconds[system], over=seconds[PLAIN])) if system in seconds else ""
        for system in (TUNED, SORTED, WAVELET)
    ]
    ours, plain = result["first_seconds"][WAVELET], result["first_seconds"][PLAIN]
    return [f"`{case}`", *speeds, f"{sum(plain) / sum(ours):.2f}", f"{abs(loss[WAVELET] / loss[PLAIN] - 1):.0e}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data")
    parser.add_argument("--cases", nargs="*", choices=CASES, default=CASES)
    parser.add_argument("--rounds", type=int, default=6)
    arguments = parser.parse_args()
    for case in arguments.cases:
        result = measure(case, arguments.data, arguments.rounds)
        harness.store_case(RESULTS, case, result)
        print(*row_of(case, result), result["schedule"], sep=" | ", file=sys.stderr, flush=True)
    results = harness.read_cases(RESULTS)
    columns = "Job", TUNED, SORTED, WAVELET, "In the first three batches", "Difference of the losses"
    print_markdown("Speed of evaluation", columns, [row_of(case, results[case]) for case in CASES if case in results])


if __name__ == "__main__":
    harness.run_script(main)
