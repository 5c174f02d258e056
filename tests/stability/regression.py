"""How well pretrained MiniLM learns a regression: ``python -m tests.stability.regression TRAIN.csv TEST.csv``.

The files are ``stsb-en-train.csv`` and ``stsb-en-test.csv`` of github.com/PhilipMay/stsb-multi-mt, which have no
header. Each figure is the test error divided by that of predicting the mean. The targets' scale should not matter.
"""

import csv
import json
import random
import subprocess
import sys
import tempfile
from pathlib import Path

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
NUM_TRAINING_PAIRS, NUM_TEST_PAIRS, NUM_SEEDS = 400, 300, 3
SCALES = {"0 to 5": 1, "0 to 100": 20}
RUNS = {"the default run": (), "five epochs": ("--epochs", 5)}


def write_sample(source, target, num_pairs, factor):
    with source.open(encoding="utf-8", newline="") as lines:
        rows = random.Random(0).sample(list(csv.reader(lines)), num_pairs)
    with target.open("w", encoding="utf-8", newline="") as lines:
        writer = csv.writer(lines)
        writer.writerow(["sentence1", "sentence2", "score"])
        writer.writerows([first, second, float(score) * factor] for first, second, score in rows)


def run_wavelet(*arguments):
    command = [sys.executable, "-m", "wavelet", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(done.stdout + done.stderr)


def relative_error(training, test, seed, options):
    with tempfile.TemporaryDirectory() as folder:
        model, results = Path(folder, "model"), Path(folder, "results.json")
        run_wavelet("train", MODEL, "--data", training, "--seed", seed, "--output", model, *options)
        run_wavelet("evaluate", model, "--data", test, "--json", results)
        scores = json.loads(results.read_text(encoding="utf-8"))
    return scores["loss"] / scores["constant_guess"]["loss"]


def main(all_training, all_test):
    with tempfile.TemporaryDirectory() as folder:
        training, test = Path(folder, "train.csv"), Path(folder, "test.csv")
        for scale, factor in SCALES.items():
            write_sample(all_training, training, NUM_TRAINING_PAIRS, factor)
            write_sample(all_test, test, NUM_TEST_PAIRS, factor)
            for run, options in RUNS.items():
                errors = ", ".join(f"{relative_error(training, test, seed, options):.2f}" for seed in range(NUM_SEEDS))
                print(f"Targets from {scale}, {run}: {errors} of the mean's test error", flush=True)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
