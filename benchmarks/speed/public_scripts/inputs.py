"""Writes the files that the public scripts read. Texts come from Banking77 and GSM8K, and images are noise."""

import csv
import json
import pickle
import shutil
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy
from PIL import Image

NUM_DIGITS, NUM_PHOTOS = 8000, 1800
"""Enough for 100 steps within the first epoch."""
_IDX_BYTES = 0x800
"""The magic number of an IDX file of bytes, before its number of dimensions is added."""


def write_inputs(data: Path, folder: Path) -> None:
    """Fill the working folder of the scripts. Those that read MNIST look into its parent."""
    with (data / "banking77-train.csv").open(encoding="utf-8", newline="") as file:
        queries = list(csv.DictReader(file))
    problems = list(map(json.loads, (data / "gsm8k-test.jsonl").read_text(encoding="utf-8").splitlines()))
    _write_texts(queries, folder)
    _write_characters("\n".join(problem["question"] for problem in problems), folder / "data" / "characters")
    _write_digits(folder.parent / "data" / "MNIST" / "raw")
    _write_photos(folder / "photos")
    shutil.copytree(data / "evaluate" / "metrics" / "accuracy", folder / "accuracy")


def _write_texts(queries: list[dict[str, str]], folder: Path) -> None:
    texts = numpy.random.default_rng(0).permutation([query["text"] for query in queries]).tolist()
    _write_lines(folder / "intents.json", ({"sentence": row["text"], "label": row["category"]} for row in queries))
    groups = [texts[start : start + 6] for start in range(0, len(texts) - 6, 6)]
    columns = "sent1", "sent2", "ending0", "ending1", "ending2", "ending3"
    _write_lines(folder / "choices.json", (dict(zip(columns, group, strict=True), label=0) for group in groups))
    completions = ({"prompt": row["text"], "completion": f" {row['category']}"} for row in queries)
    _write_lines(folder / "completions" / "train.jsonl", completions)


def _write_lines(path: Path, rows: Iterable[dict[str, Any]]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows), encoding="utf-8")


def _write_characters(text: str, folder: Path) -> None:
    folder.mkdir(parents=True)
    for split in "train", "val":
        numpy.frombuffer(text.encode(), numpy.uint8).astype(numpy.uint16).tofile(folder / f"{split}.bin")
    (folder / "meta.pkl").write_bytes(pickle.dumps({"vocab_size": 256}))


def _write_digits(folder: Path) -> None:
    folder.mkdir(parents=True)
    generator = numpy.random.default_rng(0)
    for split in "train", "t10k":
        for name, limit, shape in ("images", 256, (NUM_DIGITS, 28, 28)), ("labels", 10, (NUM_DIGITS,)):
            header = struct.pack(f">{1 + len(shape)}I", _IDX_BYTES + len(shape), *shape)
            values = generator.integers(limit, size=shape, dtype=numpy.uint8)
            (folder / f"{split}-{name}-idx{len(shape)}-ubyte").write_bytes(header + values.tobytes())


def _write_photos(folder: Path) -> None:
    generator = numpy.random.default_rng(0)
    for split, count in ("train", NUM_PHOTOS), ("val", 10):
        for number in range(count):
            path = folder / split / str(number % 10) / f"{number}.jpg"
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(generator.integers(256, size=(16, 16, 3), dtype=numpy.uint8)).resize((256, 256)).save(path)
