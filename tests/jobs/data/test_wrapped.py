"""``--rows-in`` names the list of rows inside a JSON object."""

import json

import pytest

from tests.jobs.data_files import ASKED, MESSAGES, lines, texts_and_labels

TEXTS = [f"The {tree} has lost its leaves." for tree in ("oak", "elm", "ash", "fir")]
LABELS = ["keep", "fell"] * 2
PAIRS = list(zip(TEXTS, LABELS, strict=True))
ROWS = [{"text": text, "label": label} for text, label in PAIRS]


@pytest.mark.parametrize(
    "wrapper",
    [
        {"val": PAIRS[:2], "other_train": PAIRS[:1], "train": PAIRS, "test": PAIRS[2:]},
        {"Train": ROWS, "Test": ROWS[::-1]},
        {"version": 2, "classes": ["keep", "fell"], "v1.0": {"all items": ROWS}},
    ],
)
def test_the_offer_reads_the_training_rows(remedies, wrapper):
    examples, *_ = remedies(json.dumps(wrapper), "one object, with lists of rows", "json")
    assert texts_and_labels(examples) == (TEXTS, LABELS)


def test_rows_may_be_texts_or_chats(remedies):
    assert remedies(json.dumps({"stories": TEXTS}, indent=1), "--rows-in stories", "txt")[0].texts == TEXTS
    assert remedies(json.dumps({"logs": [MESSAGES] * 2}), "--rows-in logs", "json")[0].chats == [ASKED] * 2


def test_a_list_for_each_column_is_a_table(read):
    assert texts_and_labels(read(json.dumps({"text": TEXTS, "label": LABELS}), "json")) == (TEXTS, LABELS)


def test_inner_rows_inherit_the_fields_of_outer_ones(read):
    groups = [{"label": label, "notes": TEXTS[start::2]} for start, label in enumerate(LABELS[:2])]
    examples = read(json.dumps({"about": "Trees", "groups": groups}), "json", "--rows-in groups.notes")
    assert (sorted(zip(*texts_and_labels(examples), strict=True)), examples.ignored) == (sorted(PAIRS), ())


@pytest.mark.parametrize(
    ("content", "flags", "message"),
    [
        ({"north": ROWS, "south": ROWS}, "", r"north \(4\), south \(4\). Give `--rows-in '\?'`"),
        ({"north": ROWS}, "--text '{text}.' --label {label}", "`--rows-in north`"),
        ({"north": ROWS}, "--rows-in nort", "name one of north"),
        (ROWS, "--rows-in north", "leave that option out"),
    ],
)
def test_errors_name_the_lists(read, content, flags, message):
    with pytest.raises(ValueError, match=message):
        read(json.dumps(content), "json", flags)


def test_validation_never_reads_the_training_list(read):
    content = json.dumps({"train": ROWS, "dev": ROWS[:2], "test": ROWS[2:]})
    training = read(content, "json", "--rows-in train")
    assert read(content, "json", "--rows-in train", like=training).texts == TEXTS[:2]
    assert read(lines(*ROWS[1:]), flags="--rows-in train", like=training).texts == TEXTS[1:]
    assert read(json.dumps({"data": ROWS[1:]}), "json", "--rows-in data", like=training).texts == TEXTS[1:]
    with pytest.raises(ValueError, match=r"which of train .* is for validation"):
        read(json.dumps({"train": ROWS}), "json", "--rows-in train", like=training)
