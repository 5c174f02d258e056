"""Compares the default learning rates of ``wavelet train`` with others, by the accuracy of pretrained classifiers.

    python benchmarks/speed/learning_rates/run.py DATA                         # repeat all stored runs
    python benchmarks/speed/learning_rates/run.py DATA --cases resnet-18/bees --rates 1e-4/2e-3
    python benchmarks/speed/learning_rates/run.py                              # print the stored results

A pair of rates is that of the pretrained weights and that of the new head. README.md says where to get the data.
"""

from __future__ import annotations

import argparse
import copy
import csv
import itertools
import shutil
import statistics
import sys
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from torch.utils.data import DataLoader

from wavelet.devices.allocator import install_pool
from wavelet.jobs import FineTuning, load, set_seeds
from wavelet.jobs.loops import WavesLoop
from wavelet.jobs.metrics import Validator
from wavelet.jobs.pretrained import PretrainedJob
from wavelet.tools.bench.scripts import print_markdown

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness

RESULTS = Path(__file__).with_name("results.json")
SAMPLES_PER_CLASS = {"train": 24, "test": 20}
"""Of CIFAR-10 and Banking77, which makes them about as small as the ants and bees."""
NUM_INTENTS = 20
"""So many classes of Banking77 give an epoch as many updates as the images have."""


class Case(NamedTuple):
    model: str
    data: str
    pixels: int | None = None
    num_epochs: int = 1


_IMAGE_MODELS = {
    "resnet-18": ("microsoft/resnet-18", 96),
    "resnet-50": ("microsoft/resnet-50", 96),
    "dinov2": ("facebook/dinov2-small", 98),
    "vit": ("google/vit-base-patch16-224", 96),
}
_TEXT_MODELS = {"minilm": "sentence-transformers/all-MiniLM-L6-v2", "distilbert": "distilbert/distilbert-base-uncased"}
CASES = {
    **{
        f"{name}/{data}": Case(model, data, pixels)
        for name, (model, pixels) in _IMAGE_MODELS.items()
        for data in ("bees", "cifar")
    },
    **{f"{name}/bees/224": Case(model, "bees") for name, (model, _) in _IMAGE_MODELS.items()},
    **{f"{name}/cifar/long": Case(model, "cifar", pixels, 4) for name, (model, pixels) in _IMAGE_MODELS.items()},
    **{f"{name}/banking": Case(model, "banking") for name, model in _TEXT_MODELS.items()},
    **{f"{name}/banking/long": Case(model, "banking", num_epochs=4) for name, model in _TEXT_MODELS.items()},
}


def settings_for(case: Case, data: Path, scratch: Path) -> FineTuning:
    """Return the case's settings, after copying the first samples of each class of a large data set to ``scratch``."""
    if case.data == "bees":
        return FineTuning(str(data / "hymenoptera_data"), image_size=case.pixels)
    for split, count in SAMPLES_PER_CLASS.items():
        if case.data == "cifar":
            _copy_images(data / "CIFAR-10-images" / split, scratch / split, count)
        else:
            _copy_texts(data / f"banking77-{split}.csv", scratch / f"{split}.csv", count)
    if case.data == "cifar":
        return FineTuning(str(scratch), image_size=case.pixels)
    return FineTuning(str(scratch / "train.csv"), str(scratch / "test.csv"))


def _copy_images(source: Path, target: Path, count: int) -> None:
    for folder in source.iterdir():
        (target / folder.name).mkdir(parents=True)
        for image in sorted(folder.iterdir())[:count]:
            shutil.copy(image, target / folder.name)


def _copy_texts(source: Path, target: Path, count: int) -> None:
    by_class = defaultdict(list)
    with source.open(encoding="utf-8", newline="") as file:
        for row in csv.DictReader(file):
            by_class[row["category"]].append((row["text"], row["category"]))
    rows = [row for name in sorted(by_class)[:NUM_INTENTS] for row in by_class[name][:count]]
    with target.open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([("text", "label"), *rows])


def in_memory(job: PretrainedJob) -> PretrainedJob:
    """Decode the job's images once, for all rates."""
    loader = job.loader
    decoded = DataLoader(list(loader.dataset), loader.batch_size, sampler=loader.sampler, collate_fn=loader.collate_fn)
    return replace(job, loader=decoded, validation=list(job.validation))


def accuracy_with(rates: str, untrained: PretrainedJob, num_epochs: int) -> float:
    """Train a copy of a job with a pair of rates, and return its validation accuracy."""
    model, optimizer = copy.deepcopy((untrained.model, untrained.optimizer))
    job = replace(untrained, model=model, optimizer=optimizer)
    pretrained, head = map(float, rates.split("/"))
    replace(job.default_rates, pretrained=pretrained, head=head).apply_to(job)
    set_seeds(job.seed)
    with WavesLoop(job) as loop:
        for epoch in range(num_epochs):
            job.loader.sampler.set_epoch(epoch)
            for batch in job.loader:
                loop.step(batch)
        loop.flush()
    return Validator(job, {}).metrics(job.validation).accuracy


def stored_accuracies(name: str) -> dict[str, dict[str, float]]:
    """Return the accuracies of a case, by the pair of rates and the seed."""
    return harness.read_cases(RESULTS).get(name, {}).get("accuracies", {})


def measure(name: str, data: Path, runs: Sequence[tuple[str, str]]) -> None:
    """Make the runs of a case, each of which is a seed and a pair of rates, and store each result."""
    case, accuracies = CASES[name], stored_accuracies(name)
    with tempfile.TemporaryDirectory() as scratch:
        settings = settings_for(case, data, Path(scratch))
        for seed, of_seed in itertools.groupby(sorted(runs), key=lambda run: run[0]):
            job = in_memory(load(case.model, seed=int(seed), fine_tuning=settings))
            for _, rates in of_seed:
                accuracy = accuracies.setdefault(rates, {})[seed] = accuracy_with(rates, job, case.num_epochs)
                print(f"{name}, seed {seed}, rates {rates}: {accuracy:.3f}", file=sys.stderr, flush=True)
                harness.store_case(RESULTS, name, {**case._asdict(), "accuracies": accuracies})


def summary_of(by_seed: dict[str, float]) -> str:
    """Return the mean accuracy in percent, and its range if there are several seeds."""
    percents = [100 * accuracy for accuracy in by_seed.values()]
    spread = f" ({min(percents):.0f}–{max(percents):.0f})" if len(percents) > 1 else ""
    return f"{statistics.mean(percents):.1f}{spread}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", nargs="?", type=Path)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rates", nargs="+", default=[], help="pairs to try, in place of the stored runs")
    parser.add_argument("--seeds", nargs="+", default=["0", "1", "2"], help="for --rates")
    given = parser.parse_args()
    install_pool()
    for name in given.cases if given.data else ():
        stored = [(seed, rates) for rates, by_seed in stored_accuracies(name).items() for seed in by_seed]
        measure(name, given.data, list(itertools.product(given.seeds, given.rates)) or stored)
    rows = [
        [name, rates, str(len(by_seed)), summary_of(by_seed)]
        for name in given.cases
        for rates, by_seed in stored_accuracies(name).items()
    ]
    print_markdown("Learning rates", ("Case", "Pretrained / head", "Seeds", "Accuracy, %"), rows)


if __name__ == "__main__":
    main()
