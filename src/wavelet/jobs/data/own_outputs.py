"""Recognizes the files that Wavelet's commands write, so that none of them is taken for data.

Predictions and results are recognized by their contents, since users choose their names, and copy and move them.
"""

import os
import re
from pathlib import Path

import webencodings

from wavelet.jobs.data.decoding import MAX_EXAMPLE_BYTES, opened
from wavelet.jobs.data.image_files import is_image

_HEAD_BYTES = 4096
"""Enough to reach the second line of a CSV file of predictions, and the third of a file of results."""
_RESULTS = re.compile(r'\{\r?\n "schema_version": \d+,\r?\n "command": "|\{"traceEvents": \[')
"""The start of what ``--json`` and ``--trace`` write."""
_CSV_PREDICTIONS = re.compile(r'input(,.*)?,score(,(?!label\b)[^,\r\n]*)*\r?\n(?P<input>"[^"]*"|[^,]*),')
"""The header of predictions, to which a user may have appended columns, and the first cell below it."""
_JSON_PREDICTIONS = re.compile(r'\{"input": "(?P<input>(\\.|[^"\\])*)", .*"score": ')
_PLACE_OR_TEXT_FILE = re.compile(r"(line|row) \d+ .*\.\w+( \(.*\))?|.*\.txt(\.gz)?", re.IGNORECASE)
"""An input such as ``line 3 of test.csv``, ``row 3 of test.parquet (cat.jpg)`` or ``mails/1.txt``."""

_WEIGHTS = ("model.safetensors", "model.safetensors.index.json", "adapter_model.safetensors", "pytorch_model.bin")
_MODEL_FILE = re.compile(
    r"((adapter|generation|preprocessor|processor|tokenizer)_)?config\.json|(vocab|merges)\.txt|chat_template\.jinja"
    r"|(added_tokens|classes|special_tokens_map|tokenizer|vocab|wavelet_data)\.json"
    r"|.*\.(safetensors(\.index\.json)?|model)|pytorch_model\.bin"
)


def is_own_output(path: Path) -> bool:
    """Whether a file holds predictions, the results of a command, or a part of a saved model."""
    head = _head_of(path)
    return is_model_file(path) or bool(_RESULTS.match(head)) or _are_predictions(head)


def holds_results(path: Path) -> bool:
    """Whether ``--json`` or ``--trace`` has written a file."""
    return bool(_RESULTS.match(_head_of(path)))


def holds_predictions(path: Path) -> bool:
    """Whether ``wavelet predict`` has written a file, as CSV or as JSON Lines."""
    return _are_predictions(_head_of(path))


def has_name_of_model_file(path: Path) -> bool:
    """Whether saving a model could write a file of this name."""
    return bool(_MODEL_FILE.fullmatch(path.name))


def is_model_file(path: Path) -> bool:
    """Whether a file belongs to a model that is saved in its folder, or would be loaded with that model."""
    return has_name_of_model_file(path) and any(path.with_name(name).is_file() for name in _WEIGHTS)


def _are_predictions(head: str) -> bool:
    """Datasets have the columns ``input`` and ``score`` too, but there the input is a text and not a place."""
    match = _CSV_PREDICTIONS.match(head) or _JSON_PREDICTIONS.match(head)
    if match is None:
        return False
    name = match["input"].strip('"')
    return bool(_PLACE_OR_TEXT_FILE.fullmatch(name)) or is_image(name) or os.path.isfile(name)  # noqa: PTH113


def _head_of(path: Path) -> str:
    """Return the first lines of a file, or nothing for a pipe or for a file whose reader will report an error."""
    if is_image(path) or not os.path.isfile(path):  # noqa: PTH113  # that of Path raises for names that are too long
        return ""
    try:
        with opened(path) as file:
            head = file.read(_HEAD_BYTES) + file.readline(MAX_EXAMPLE_BYTES)
    except OSError, ValueError:
        return ""
    return str(webencodings.decode(head, webencodings.UTF8)[0])  # PowerShell redirects standard output as UTF-16
