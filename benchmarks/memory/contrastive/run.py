"""Large contrastive batches under a budget, against sentence-transformers' cached loss.

python benchmarks/memory/contrastive/run.py DATA [--json FILE]

DATA is a folder with banking77-train.csv. MiniLM trains on pairs of Banking77 texts with the same intent, through
SentenceTransformerTrainer. Wavelet gets the ordinary loss and a budget. The systems of each comparison have a fresh
process and take turns; their first step, with Wavelet's checks and measurements, is reported separately.
"""

import argparse
import csv
import random
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

from wavelet._utils.turns import speedups
from wavelet.tools.bench.scripts import print_markdown, spread

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers.harness import run_script, store_case
from helpers.trainer_sides import BANKING, TrainerSide, run_sides

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
CASES = "cached", "scaling"
TUNED_SIZES = 16, 8
"""The cached loss trims each of its mini-batches, so smaller ones than its default of 32 compute less padding."""


def pairs_of(folder: Path, count: int) -> dict[str, list[str]]:
    with (folder / BANKING).open(encoding="utf-8", newline="") as file:
        rows, by_intent, draw = list(csv.DictReader(file)), defaultdict(list), random.Random(0)
    for row in rows:
        by_intent[row["category"]].append(row["text"])
    drawn = [draw.sample(by_intent[row["category"]], 2) for row in draw.choices(rows, k=count)]
    return {"anchor": [each[0] for each in drawn], "positive": [each[1] for each in drawn]}


def train(side: dict[str, Any], systems: dict[str, tuple[int, dict[str, Any]]]) -> None:
    """``systems`` gives each side its pairs per batch, and the options of Wavelet or of the cached loss."""
    import sentence_transformers as st
    from datasets import Dataset
    from sentence_transformers.sentence_transformer import losses

    own = TrainerSide.begin(side)
    (size, options), model = systems[own.name], st.SentenceTransformer(MINILM, device="cpu")
    given: dict[str, Any] = {"model": model, "train_dataset": Dataset.from_dict(pairs_of(own.data, size * own.steps))}
    if own.in_waves:
        given |= {"loss": losses.MultipleNegativesRankingLoss(model), "wavelet_options": options}
    else:
        given["loss"] = losses.CachedMultipleNegativesRankingLoss(model, **options)
    own.train(st.SentenceTransformerTrainer, st.SentenceTransformerTrainingArguments, size, **given)


def compare(title: str, systems: dict[str, tuple[int, dict[str, Any]]], data: Path, rounds: int) -> dict[str, Any]:
    """Print each system's speed in steps, relative to the first one's."""
    uses_wavelet = {name: "budget" in options for name, (_, options) in systems.items()}
    reports = run_sides(train, uses_wavelet, data, rounds + 1, 1, systems=systems)
    seconds = {name: [each["seconds"] for each in found] for name, found in reports.items()}
    first, rows = next(iter(seconds.values())), []
    for name, own in seconds.items():
        speeds = speedups(own[1:], over=first[1:])
        peak = reports[name][-1]["peak_bytes"] / 2**20
        rows.append([name, spread(own[1:], ".1f"), spread(speeds), f"{own[0]:.1f}", f"{peak:.0f}"])
    print_markdown(title, ["System", "Seconds", "Speed", "First step", "Peak MiB"], rows)
    print(*(f"{name}: {found[-1]['schedule']}" for name, found in reports.items() if uses_wavelet[name]), sep="\n")
    return {"systems": systems, "rounds": reports}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--pairs", type=int, default=256, help="in a batch of the case cached")
    parser.add_argument("--large-pairs", type=int, default=1024, help="the case scaling compares them with a tenth")
    parser.add_argument("--budget", default="640MiB")
    parser.add_argument("--large-budget", default="1400MiB", help="for the case scaling")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args()
    peers = {
        "cached loss": (given.pairs, {}),
        **{f"cached loss, mini_batch_size={size}": (given.pairs, {"mini_batch_size": size}) for size in TUNED_SIZES},
        "Wavelet": (given.pairs, {"budget": given.budget}),
        "Wavelet, one wave": (given.pairs, {"budget": given.budget, "waves": 1}),
    }
    counts = given.large_pairs, given.large_pairs // 10
    sizes = {f"{count} pairs": (count, {"budget": given.large_budget}) for count in counts}
    comparisons = {"cached": (f"{given.pairs} pairs", peers), "scaling": ("Ten times the pairs", sizes)}
    for case in given.cases:
        store_case(given.json, case, compare(*comparisons[case], given.data, given.rounds))


if __name__ == "__main__":
    run_script(main)
