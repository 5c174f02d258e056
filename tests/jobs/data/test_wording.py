"""The refusals that `evaluate` and `predict` share with `train` give no advice about training."""

import re

import pytest

from tests.jobs.data.test_saved_reading import FOR_TEXTS, labelled, unlabelled
from tests.jobs.data_files import MESSAGES, lines
from wavelet.jobs.data import decoding
from wavelet.jobs.reading_record import ReadingRecord

pytestmark = pytest.mark.usefixtures("in_empty_folder")
ADVICE = re.compile(r"train(ing)? (on|without)|learn|tun(e|ing)", re.IGNORECASE)
FOR_LANGUAGE = ReadingRecord("lm")


@pytest.mark.parametrize(
    ("record", "name", "contents", "remedy"),
    [
        (FOR_TEXTS, "a.jsonl", lines({"body": "It sings.", "kind": "owl"}), "Choose the fields"),
        (FOR_TEXTS, "a.jsonl", lines({"text": "It sings.", "label": ["owl", "wren"]}), "several labels"),
        (FOR_TEXTS, "a.json", lines({"rows": [{"text": "It sings.", "label": "owl"}]}), "--rows-in rows"),
        (FOR_TEXTS, "a.txt", "It sings.\towl\nIt flies.\twren\n", "whole lines"),
        (FOR_LANGUAGE, "a.jsonl", lines({"body": "It sings all day."}), "the text alone"),
        (FOR_LANGUAGE, "a.jsonl", lines({"prompt": "Sing.", "chosen": "La.", "rejected": "No."}), "chosen answers"),
        (FOR_LANGUAGE, "a.jsonl", lines({"messages": MESSAGES, "history": "None."}), "--ignore-column history"),
        (FOR_LANGUAGE, "a.jsonl", lines({"messages": MESSAGES, "correct": False}), "--drop-rows correct=false"),
    ],
    ids=range(8),
)
def test_refusals_of_evaluate(record, name, contents, remedy):
    with pytest.raises(ValueError, match=remedy) as refusal:
        labelled(record, name, contents)
    assert not ADVICE.search(str(refusal.value))


def test_the_size_limit_of_predict(monkeypatch):
    monkeypatch.setattr(decoding, "MAX_DATA_BYTES", 4)
    with pytest.raises(ValueError, match=r"MiB: give a part of it\.$"):
        unlabelled(FOR_TEXTS, "a.txt", "It sings.\n")
