"""Times every way into Wavelet from the start of the process to its exit, beside the same work without Wavelet.

python benchmarks/speed/ways_in/run.py [DATA] [--cases run predict] [--rounds 11] [--large-rounds 3] [--model NAME]

Each way gets a tiny and a large part of Banking77. The start-up time is what those two leave for an input of no texts,
so it has the imports, the loading, whatever the first batch costs more than the others, and the exit. Without DATA, the
script prints the stored results.
"""

import argparse
import csv
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import transformers

from wavelet._utils.turns import speedups, take_turns
from wavelet.tools.bench.scripts import print_markdown, spread

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness

TITLES = {
    "optimize": "`wavelet.optimize`",
    "run": "`wavelet run`",
    "engine": "The engine",
    "evaluator": "The Evaluator",
    "trainer": "`WaveletTrainer`",
    "lightning": "`WaveletStrategy`",
    "train": "`wavelet train`",
    "evaluate": "`wavelet evaluate`",
    "predict": "`wavelet predict`",
}
WITHOUT, WITH = "without", "with"
COLUMNS = "Way", "Tiny input", "Large input", "Seconds of the large, without / with", "Start-up seconds, without / with"
NUM_CLASSES = 4
TINY, LARGE = 16, 512
"""The numbers of texts. A way that does not train gets four times as many in its large input."""
ONLY_FORWARD = "evaluator", "evaluate", "predict"
MODEL = "intfloat/e5-small-v2"
"""No other benchmark uses it."""
SCRIPT, RESULTS = Path(__file__).with_name("script.py"), Path(__file__).with_name("results.json")


def command_of(way: str, system: str, model: Path, data: Path, output: str) -> list[Any]:
    script = [SCRIPT, way, model, data, output]
    if system == WITHOUT:
        return script
    if way == "run":
        return ["-m", "wavelet", "run", *script]
    if way in ("train", "evaluate", "predict"):
        return ["-m", "wavelet", way, model, "--data", data, *(["--output", output] if way == "train" else [])]
    return [*script, "--wavelet"]


def seconds_of(way: str, system: str, model: Path, data: Path) -> float:
    with tempfile.TemporaryDirectory() as output:
        command = [sys.executable, *command_of(way, system, model, data, output)]
        started = time.perf_counter()
        process = subprocess.run(command, env=os.environ | {"HF_HUB_OFFLINE": "1"}, capture_output=True, check=False)
        seconds = time.perf_counter() - started
    if process.returncode:
        raise SystemExit(f"{process.stderr.decode(errors='replace')}\n{way} {system} Wavelet has failed.")
    return seconds


def save_classifier(source: str, folder: Path) -> None:
    """Give the pretrained model a head, so that every way can load it."""
    transformers.set_seed(0)
    classes = {index: f"class {index}" for index in range(NUM_CLASSES)}
    names = {"id2label": classes, "label2id": {name: index for index, name in classes.items()}}
    transformers.AutoModelForSequenceClassification.from_pretrained(source, **names).save_pretrained(folder)
    transformers.AutoTokenizer.from_pretrained(source).save_pretrained(folder)


def write_texts(data: Path, count: int, path: Path) -> Path:
    """Write a random sample of the texts. Their labels are arbitrary, which does not change the cost of a step."""
    with (data / "banking77-train.csv").open(newline="", encoding="utf-8") as file:
        texts = random.Random(0).sample([row["text"] for row in csv.DictReader(file)], count)
    rows = [(text, f"class {index % NUM_CLASSES}") for index, text in enumerate(texts)]
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([("text", "label"), *rows])
    return path


def measure(way: str, model: Path, data: Path, count: int, rounds: int) -> dict[str, Any]:
    texts = write_texts(data, count, model.with_name("texts.csv"))
    return {
        "texts": count,
        **take_turns((WITHOUT, WITH), rounds, lambda system, _: seconds_of(way, system, model, texts)),
    }


def start_up(tiny: dict[str, Any], large: dict[str, Any], system: str) -> float:
    short, long = statistics.median(tiny[system]), statistics.median(large[system])
    return short - tiny["texts"] * (long - short) / (large["texts"] - tiny["texts"])


def table_of(path: Path) -> list[list[str]]:
    rows, cases = [], harness.read_cases(path)
    for way in filter(cases.__contains__, TITLES):
        tiny, large = cases[way]["tiny"], cases[way]["large"]
        speeds = (spread(speedups(runs[WITH], over=runs[WITHOUT])) for runs in (tiny, large))
        seconds = " / ".join(f"{statistics.median(large[system]):.1f}" for system in (WITHOUT, WITH))
        starts = " / ".join(f"{start_up(tiny, large, system):.1f}" for system in (WITHOUT, WITH))
        rows.append([TITLES[way], *speeds, seconds, starts])
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", nargs="?", type=Path)
    parser.add_argument("--cases", nargs="+", choices=TITLES, default=list(TITLES))
    parser.add_argument("--rounds", type=int, default=11, help="those of the tiny input, whose differences are small")
    parser.add_argument("--large-rounds", type=int, default=3)
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--json", type=Path, default=RESULTS)
    given = parser.parse_args()
    if given.data:
        with tempfile.TemporaryDirectory() as folder:
            save_classifier(given.model, model := Path(folder, "model"))
            for way in given.cases:
                tiny = measure(way, model, given.data, TINY, given.rounds)
                large = measure(way, model, given.data, LARGE * (4 if way in ONLY_FORWARD else 1), given.large_rounds)
                harness.store_case(given.json, way, {"model": given.model, "tiny": tiny, "large": large})
    print_markdown("Speed over the same work without Wavelet", COLUMNS, table_of(given.json))


if __name__ == "__main__":
    main()
