"""Forms of public data sets and of edited files that could be misread, or refused for a false cause."""

import json
import re
import shlex
from pathlib import Path

import pytest

import wavelet
from wavelet.jobs import FineTuning
from wavelet.jobs.data import decoding

pytestmark = pytest.mark.filterwarnings("error::wavelet.DataWarning")
TABLE = "text,label\nIt came late.,bad\nIt came early.,good\nIt broke.,bad\nIt works.,good\n"


@pytest.fixture(autouse=True)
def _in_empty_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def read(name, contents=None, **options):
    if contents is not None:
        Path(name).write_text(contents if isinstance(contents, str) else json.dumps(contents))
    return FineTuning(name, **options).read_data()


def test_chats_about_images_stop_the_command():
    turns = [{"from": "human", "value": "<image> What is this?"}, {"from": "gpt", "value": "A kite."}]
    rows = [{"image": f"{number:06}.jpg", "conversations": turns} for number in range(3)]
    with pytest.raises(ValueError, match="the column image would be ignored"):
        read("chats.json", rows)
    assert len(read("chats.json", ignore_column=["image"]).examples.chats) == 3


def test_the_remedy_for_splits_beside_a_list_of_classes_works():
    Path("bank").mkdir()
    for name, text in {"train.csv": TABLE, "test.csv": TABLE, "categories.json": '["bad", "good"]'}.items():
        Path("bank", name).write_text(text)
    with pytest.raises(ValueError, match="for evaluation") as refusal:
        read("bank")
    offer = shlex.split(re.search("`(.*?)`", str(refusal.value))[1])
    assert offer == ["--data", "bank/train.csv", "--validation", "bank/test.csv"]
    with pytest.warns(wavelet.DataWarning, match=r"matches both training data and test\.csv"):
        read("bank/*.csv")
    assert len(read("bank/*.csv", validation="bank/test.csv").examples.texts) == 4


@pytest.mark.parametrize(
    ("options", "answer"),
    [(["A)6", "B)7"], "B. 7"), (["(a) 6", "(b) 7"], "B. 7"), (["A. Smith", "C. Jones"], "B. C. Jones")],
)
def test_choices_get_one_letter(options, answer):
    rows = [{"question": "Which one?", "options": options, "answer": "B"}] * 2
    assert read("quiz.json", rows).examples.chats[0][-1].content == answer


def test_a_list_that_is_only_named_labels_has_the_other_fields_offered():
    row = {"QUESTION": "Does it last?", "LABELS": ["METHODS", "RESULTS"]}
    rows = {str(1000 + number): row | {"final_decision": ("yes", "no")[number % 2]} for number in range(6)}
    with pytest.raises(ValueError, match=r"(?s)Another field may be the one.*--label '\{final_decision\}'"):
        read("keyed.json", rows)


def test_paragraphs_are_offered_and_read():
    play = "Miller:\nI left my kite.\n\n \nBaker:\n  I left my boat.\n"
    assert any("`--paragraphs`" in line for line in read("play.txt", play).summary())
    assert read("play.txt", paragraphs=True).examples.texts == ["Miller:\nI left my kite.", "Baker:\n  I left my boat."]
    with pytest.raises(ValueError, match="--paragraphs divides plain text"):
        read("table.csv", TABLE, paragraphs=True)


def test_an_error_in_an_indented_object_has_the_parsers_line():
    text = '{\n "train": [\n  {\n   "text": "It broke."\n   "label": "bad"\n  }\n ]\n}\n'
    with pytest.raises(ValueError, match="line 5 is not JSON"):
        read("edited.json", text, rows_in="train")


@pytest.mark.parametrize("last", ["Total\t9", "All of them\t7.5"])
def test_a_row_of_totals_gets_a_warning(last):
    table = "text\tscore\nIt is late.\t1.5\nIt is fine.\t2.5\nIt is good.\t3.5\n"
    assert len(read("sheet.tsv", table).examples.scores) == 3
    with pytest.warns(wavelet.DataWarning, match="line 5 seems to be a row of totals"):
        read("sheet.tsv", table + last)


@pytest.mark.parametrize("indent", [None, 1])
def test_the_limit_of_an_example_is_for_each_wrapped_row(monkeypatch, indent):
    monkeypatch.setattr(decoding, "MAX_EXAMPLE_BYTES", 1024)
    rows = [{"text": f"Parcel {number} came on time.", "label": "ab"[number % 2]} for number in range(100)]
    assert len(read("big.json", json.dumps({"data": rows}, indent=indent), rows_in="data").examples.texts) == 100
    with pytest.raises(ValueError, match="Give `--rows-in data`"):
        read("big.json")
    rows[7]["text"] *= 100
    with pytest.raises(ValueError, match="row 8 of data is longer than the limit"):
        read("big.json", {"data": rows}, rows_in="data")


def test_texts_and_labels_in_parallel_files_are_named():
    Path("train_text.txt").write_text("It came late.\nIt works.\nIt broke.\n")
    Path("train_labels.txt").write_text("0\n1\n0\n")
    with pytest.raises(ValueError, match=r"train_labels\.txt seems to have a label for each line.*`--task lm`"):
        read("train_*")
    assert len(read("train_*", task="lm").examples.texts) == 6


def test_several_intents_are_named_and_no_slot_is_offered():
    rows = [{"text": "Move it.", "intents": ["change", "order"], "slots": {"day": number % 2}} for number in range(6)]
    with pytest.raises(ValueError, match="intents holds several labels") as refusal:
        read("intents.json", rows)
    assert "slots" not in str(refusal.value)
