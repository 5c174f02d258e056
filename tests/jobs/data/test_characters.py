"""Half of a character is named with its place if a tokenizer would get it, and does no harm anywhere else."""

import json
import sys
from pathlib import Path

import pytest

from tests.jobs.data.test_saved_reading import FOR_TEXTS, labelled, unlabelled
from tests.jobs.data_files import MESSAGES, lines, texts_and_labels
from tests.jobs.image_data import read_for_images, write

pytestmark = [pytest.mark.usefixtures("in_empty_folder"), pytest.mark.filterwarnings("ignore::wavelet.DataWarning")]

HALF = "It sings \ud83d"
CHAT = [{"role": "user", "content": HALF}, MESSAGES[1]]


@pytest.mark.parametrize(
    ("row", "flags"),
    [
        ({"text": HALF}, ""),
        ({"text": "\udc80 It sings.", "label": "owl"}, ""),
        ({"text": "A bird", "text_pair": HALF, "label": "owl"}, ""),
        ({"text": HALF, "score": 0.5}, ""),
        ({"post": {"lines": [HALF]}}, "--text 'So: {post.lines[*]}' --task lm"),
        ({"prompt": "Sing.", "answer": HALF}, ""),
        ({"prompt": "Sing.", "answer": "La.", "system": HALF}, ""),
        ({"prompt": "Sing.", "answer": "La.", "history": [[HALF, "So?"]]}, ""),
        ({"prompt": "Sing.", "answer": "La.", "thinking": HALF}, "--reasoning-column thinking"),
        ({"question": "Which?", "answer": "A", "choices": ["No", HALF]}, ""),
        ({"messages": CHAT}, ""),
        ({"messages": json.dumps(CHAT)}, ""),
    ],
    ids=range(12),
)
def test_the_row_is_named(read, row, flags):
    sound = json.loads(json.dumps(row).replace("ud83d", "u00e9").replace("udc80", "u00e9"))
    with pytest.raises(ValueError, match=r"line 2 has '\\ud...'.*half of a character"):
        read(lines(sound, row), flags=flags)
    with pytest.raises(ValueError, match=r"\(item 2\) has '\\ud...'"):
        read(json.dumps([sound, row]), "json", flags)


@pytest.mark.parametrize("read_for_model", [labelled, unlabelled])
def test_evaluate_and_predict_name_the_row(read_for_model):
    contents = lines({"text": "It sings 🐦", "label": "owl"}, {"text": HALF, "label": "wren"})
    with pytest.raises(ValueError, match=r"line 2 has '\\ud83d' in 'text'"):
        read_for_model(FOR_TEXTS, "a.jsonl", contents)


def test_labels_unused_columns_and_dropped_rows_may_have_one(read):
    rows = [{"text": "It sings.", "label": HALF, "author": HALF}, {"text": HALF, "label": None}]
    assert texts_and_labels(read(lines(*rows))) == (["It sings."], [HALF])


@pytest.mark.skipif(sys.platform != "linux", reason="Other systems take only valid Unicode as names.")
def test_names_of_files_need_not_be_utf8():
    write(["d/caf\udce9 {label}/{n}.png"])
    folders = read_for_images("--data d").examples
    assert folders.classes == ["caf\udce9 owl", "caf\udce9 wren"]
    Path("a.jsonl").write_text(
        lines(*({"file": file, "label": label} for file, label in zip(*texts_and_labels(folders), strict=True)))
    )
    assert texts_and_labels(read_for_images("--data a.jsonl").examples) == texts_and_labels(folders)
