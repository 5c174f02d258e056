"""The options, the texts and the stopwatch of the three examples that measure their gain."""

import argparse
import statistics
import time

import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from wavelet.jobs.suite import docstrings

FIRST_STEPS = 3
"""The first batches load the kernels, which are built if this is their first use."""


def options(description, *, model, batch_size, steps):
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--model", default=model, help="a name on the Hugging Face Hub, or a folder")
    parser.add_argument("--batch-size", type=int, default=batch_size, help="samples in a batch")
    parser.add_argument("--steps", type=int, default=steps, help="updates of each loop")
    given = parser.parse_args()
    if given.steps <= FIRST_STEPS:
        parser.error(f"--steps must be more than {FIRST_STEPS}, since those are timed apart")
    torch.manual_seed(0)
    torch.set_flush_denormal(True)
    return given


def docstring_classifier(name, batch_size, num_batches):
    """Return a model, and padded batches from which it learns in which of Python's packages a docstring stands."""
    examples = docstrings()
    packages = sorted(set(examples.labels))
    tokenizer = AutoTokenizer.from_pretrained(name)
    batches = []
    for rows in torch.randint(len(examples.texts), (num_batches, batch_size)).tolist():
        texts = [examples.texts[row] for row in rows]
        tokens = tokenizer(texts, padding=True, truncation=True, max_length=64, return_tensors="pt")
        batches.append({**tokens, "labels": torch.tensor([packages.index(examples.labels[row]) for row in rows])})
    return AutoModelForSequenceClassification.from_pretrained(name, num_labels=len(packages)).train(), batches


def compare(plain_step, wavelet_step, batches):
    """Let two functions train on each batch in turn, and print their times and the losses that they return."""
    steps = {"plain loop": plain_step, "Wavelet": wavelet_step}
    seconds = {name: [] for name in steps}
    for number, batch in enumerate(batches, start=1):
        cells = []
        for name, step in steps.items():
            started = time.perf_counter()
            loss = step(batch)
            seconds[name].append(time.perf_counter() - started)
            cells.append(f"{name} {seconds[name][-1]:5.2f} s, loss {loss:.3f}")
        print(f"step {number:2}", *cells, sep="   ", flush=True)

    plain, ours = seconds.values()
    speeds = [before / after for before, after in zip(plain, ours, strict=True)][FIRST_STEPS:]
    print(
        f"After step {FIRST_STEPS}, Wavelet has {statistics.median(speeds):.2f} times the plain loop's speed "
        f"(from {min(speeds):.2f} to {max(speeds):.2f})."
    )
    print(f"With its first steps it took {sum(ours):.0f} s in all, and the plain loop {sum(plain):.0f} s.")
