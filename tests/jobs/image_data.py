"""Invented images and tables of them, in the working directory."""

import io
from pathlib import Path

from PIL import Image

from tests.jobs.conftest import settings_of
from tests.jobs.data_files import as_parquet

LABELS = ["owl", "wren"] * 3


def encoded(level=0, kind="PNG"):
    buffer = io.BytesIO()
    Image.new("L", (8, 6), level).save(buffer, kind)
    return buffer.getvalue()


def expanded(pattern):
    return [pattern.format(n=number, label=label) for number, label in enumerate(LABELS)]


def table(header, *rows):
    return "\n".join([*filter(None, [header]), *(line for row in rows for line in expanded(row))]) + "\n"


def hub_parquet():
    rows = [{"image": {"bytes": encoded(10 * number), "path": None}, "label": number % 2} for number in range(6)]
    return as_parquet(rows, label=["owl", "wren"])


def write(images=(), files=None):
    """Write six images for each pattern in `images`, and the contents of `files` by their patterns."""
    for pattern, contents in (dict.fromkeys(images, encoded()) | (files or {})).items():
        for path in map(Path, set(expanded(pattern))):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(contents.encode() if isinstance(contents, str) else contents)


def read_for_images(flags):
    write(files={"model/config.json": '{"num_channels": 3}'})
    return settings_of(flags).read_data("model")


def labels_by_path(examples):
    return {Path(path).as_posix(): label for path, label in zip(examples.texts, examples.labels, strict=True)}


def expected(*patterns):
    return {path: label for pattern in patterns for path, label in zip(expanded(pattern), LABELS, strict=True)}
