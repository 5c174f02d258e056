"""Whether Wavelet changes the test accuracy: paired seeds of a cheap text job and a cheap image job.

python benchmarks/speed/accuracy/run.py [DATA] [--cases text images] [--seeds N] [--resume]

DATA holds Banking77's two files. Without it, the script prints the stored results. The runs of one seed start from the
same weights and see the same batches. Beside the plain loop and Wavelet, each job has a control: the plain loop with a
change that is known to be harmless. The text job takes about two hours on one thread.
"""

import argparse
import itertools
import math
import statistics
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import torch
from scipy import stats
from sklearn.datasets import load_digits
from torch.nn import functional as F

from wavelet.devices.allocator import install_pool
from wavelet.jobs import FineTuning, Job, pretrained
from wavelet.jobs.data.examples import Examples
from wavelet.jobs.loops import PlainLoop, WavesLoop
from wavelet.jobs.settings import TrainingData
from wavelet.tools.bench.scripts import print_markdown

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness
from helpers.image_jobs import Batch, classify, pretrained_resnet

PLAIN, WAVELET, OTHER_MASKS, CHANNELS_LAST = "Plain loop", "Wavelet", "Other dropout masks", "Channels-last"
RESULTS = Path(__file__).with_name("results.json")
CONFIDENCE = 0.95
TEXT_MODEL, TEXT_STEPS, MAX_TOKENS = "sentence-transformers/paraphrase-MiniLM-L3-v2", 50, 32
CLASS_STRIDE = 4
"""Every fourth class is learned. With all 77, the accuracy still climbs at the end, and varies by several points."""
ENCODER_RATE, HEAD_RATE = 2e-4, 5e-3
"""In so few steps, a new head needs a learning rate that would ruin the encoder."""
PIXELS, BATCH_SIZE, NUM_TRAINED, WHITE, IMAGE_RATE = 64, 32, 960, 16, 3e-4
EPOCHS = 2
"""After one, the running statistics still hold a part of ImageNet's, and the accuracy varies by several points."""
OTHER_SEEDS = 10_000
"""The control draws its dropout masks from these seeds on, which no other run has."""


def with_decay(job: Job, batches: list[Batch], groups: list[dict[str, Any]]) -> Job:
    """Train on these batches at learning rates that fall to zero, so that the last ones add little noise."""
    optimizer = torch.optim.AdamW(groups, fused=True)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, len(batches))
    return replace(job, optimizer=optimizer, scheduler=scheduler, loader=batches)


def of_some_classes(examples: Examples) -> Examples:
    classes = examples.classes[::CLASS_STRIDE]
    texts, labels = zip(
        *((text, label) for text, label in zip(examples.texts, examples.labels, strict=True) if label in classes),
        strict=True,
    )
    return Examples(list(texts), list(labels))


def text_job(data: Path, seed: int) -> Job:
    settings = FineTuning(max_length=MAX_TOKENS)
    splits = (of_some_classes(settings.read(data / f"banking77-{split}.csv")) for split in ("train", "test"))
    job = pretrained.text_job(TEXT_MODEL, TrainingData(*splits), settings, seed=seed)
    model: Any = job.model
    groups = [
        {"params": model.bert.parameters(), "lr": ENCODER_RATE},
        {"params": model.classifier.parameters(), "lr": HEAD_RATE},
    ]
    return with_decay(job, list(itertools.islice(job.loader, TEXT_STEPS)), groups)


def image_job(_: Path, seed: int) -> Job:
    digits = load_digits()
    gray = F.interpolate(torch.tensor(digits.images).float()[:, None] / WHITE, PIXELS, mode="bilinear")
    images, labels = gray.repeat(1, 3, 1, 1), torch.tensor(digits.target)
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(seed))
    batches = [{"pixel_values": images[rows], "labels": labels[rows]} for rows in order.split(BATCH_SIZE)]
    trained, tested = batches[: NUM_TRAINED // BATCH_SIZE], batches[NUM_TRAINED // BATCH_SIZE :]
    model = pretrained_resnet(18, seed)
    optimizer = torch.optim.AdamW(model.parameters())
    job = Job(model, optimizer, classify, trained, samples_per_batch=BATCH_SIZE, validation=tested)
    return with_decay(job, EPOCHS * trained, [{"params": model.parameters(), "lr": IMAGE_RATE}])


class Study(NamedTuple):
    build: Callable[[Path, int], Job]
    control: str
    kernel: str
    """Without it, Wavelet would be compared with the plain loop by running the plain loop."""
    num_seeds: int
    """So many give an interval of less than half a point to each side."""


STUDIES = {
    "text": Study(text_job, OTHER_MASKS, "fast attention", num_seeds=96),
    "images": Study(image_job, CHANNELS_LAST, "fast convolutions", num_seeds=12),
}


def fine_tune(study: Study, system: str, data: Path, seed: int) -> dict[str, Any]:
    job = study.build(data, seed)
    if system == CHANNELS_LAST:
        job.model.to(memory_format=torch.channels_last)
    torch.manual_seed(OTHER_SEEDS + seed if system == OTHER_MASKS else seed)
    with WavesLoop(job) if system == WAVELET else PlainLoop(job) as loop:
        for batch in job.loader:
            loop.step(batch)
        if isinstance(loop, WavesLoop):
            assert study.kernel in loop.engine.schedule.rewritten, loop.engine.schedule
    return evaluate(job)


@torch.no_grad()
def evaluate(job: Job) -> dict[str, float]:
    """`Job.evaluate` would take one pass for the loss and another for the accuracy."""
    assert job.validation is not None
    batches, model = list(job.validation), job.model.eval()
    logits = torch.cat([model(**batch).logits for batch in batches])
    labels = torch.cat([batch["labels"] for batch in batches])
    return {
        "accuracy": (logits.argmax(1) == labels).float().mean().item(),
        "loss": F.cross_entropy(logits, labels).item(),
    }


def interval(differences: Sequence[float]) -> tuple[float, float, float]:
    """Return the mean of paired differences, and the ends of Student's interval around it."""
    mean, count = statistics.fmean(differences), len(differences)
    margin = stats.t.ppf((1 + CONFIDENCE) / 2, count - 1) * statistics.stdev(differences) / math.sqrt(count)
    return mean, mean - margin, mean + margin


def stored_seeds(path: Path, case: str) -> dict[str, Any]:
    return {name: runs for name, runs in harness.read_cases(path).items() if name.startswith(f"{case},")}


def measure(case: str, data: Path, path: Path, num_seeds: int | None, *, resume: bool) -> None:
    study = STUDIES[case]
    for seed in range(num_seeds or study.num_seeds):
        name = f"{case}, seed {seed}"
        if resume and name in stored_seeds(path, case):
            continue
        runs = {system: fine_tune(study, system, data, seed) for system in (PLAIN, WAVELET, study.control)}
        harness.store_case(path, name, {**runs, "threads": torch.get_num_threads()})
        print(name, *(f"{system}: {run['accuracy']:.2%}" for system, run in runs.items()), sep="; ", flush=True)


def table_of(path: Path) -> list[list[str]]:
    rows = []
    for case, study in STUDIES.items():
        seeds = list(stored_seeds(path, case).values())
        if len(seeds) < 2:
            continue
        plain = statistics.fmean(runs[PLAIN]["accuracy"] for runs in seeds)
        for system in WAVELET, study.control:
            points = [100 * (runs[system]["accuracy"] - runs[PLAIN]["accuracy"]) for runs in seeds]
            losses = [runs[system]["loss"] - runs[PLAIN]["loss"] for runs in seeds]
            intervals = (
                "{:+.2f} ({:+.2f} to {:+.2f})".format(*interval(points)),
                "{:+.3f} ({:+.3f} to {:+.3f})".format(*interval(losses)),
            )
            lower = f"{sum(point < 0 for point in points)} of {len(seeds)}"
            rows.append([f"`{case}`", f"{plain:.1%}", system, *intervals, lower, f"{max(map(abs, points)):.1f}"])
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", nargs="?", type=Path)
    parser.add_argument("--cases", nargs="+", choices=STUDIES, default=list(STUDIES))
    parser.add_argument("--seeds", type=int, help="how many, in place of each job's own number")
    parser.add_argument("--resume", action="store_true", help="keep the stored seeds, and run only the others")
    parser.add_argument("--json", type=Path, default=RESULTS)
    given = parser.parse_args()
    install_pool()
    torch.set_flush_denormal(True)
    for case in given.cases if given.data else ():
        measure(case, given.data, given.json, given.seeds, resume=given.resume)
    title = f"Mean differences from the plain loop, with {CONFIDENCE:.0%} intervals"
    columns = "Job", PLAIN, "Compared with it", "Accuracy, points", "Test loss", "Lower in", "Largest gap"
    print_markdown(title, columns, table_of(given.json))


if __name__ == "__main__":
    harness.run_script(main)
