"""Each usual form of data gives its examples, and each remedy that a refusal offers gives what it promises."""

import gzip
import json

import pytest

from tests.jobs.data_files import ASKED, MESSAGES, as_parquet, lines, texts_and_labels
from wavelet._utils.text.warnings import DataWarning
from wavelet.jobs.data import decoding

pytestmark = pytest.mark.filterwarnings("ignore:.*only (line|row)")

ROWS = [{"text": "The kettle leaks.", "label": 0}, {"text": "A fine kettle.", "label": 1}]
CLASSIFIED = (["The kettle leaks.", "A fine kettle."], ["0", "1"])


@pytest.mark.parametrize(
    ("content", "suffix", "flags"),
    [
        (json.dumps(ROWS), "json", ""),
        (json.dumps(ROWS, indent=2), "json", ""),
        (gzip.compress(lines(*ROWS).encode()), "jsonl.gz", ""),
        (gzip.compress(b"text,label\nThe kettle leaks.,0\nA fine kettle.,1"), "CSV.GZ", ""),
        (as_parquet(ROWS), "parquet", ""),
        ("The kettle leaks.\t0\nA fine kettle.\t1\n", "txt", "--text-column 1 --label-column 2"),
        ("\n0;The kettle leaks.\n1;A fine kettle.\n", "csv", "--text-column 2 --label-column 1"),
        (",0,1\n7,The kettle leaks.,0\n8,A fine kettle.,1\n", "csv", "--text-column 0 --label-column 1"),
    ],
    ids=["array", "indented", "gzip", "gzip table", "parquet", "text", "no header", "pandas"],
)
def test_formats(read, content, suffix, flags):
    assert texts_and_labels(read(content, suffix, flags)) == CLASSIFIED


@pytest.mark.parametrize("flags", ["", "--task lm"])
@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "Name a tree.", "completion": "An oak."},
        {"question": "Name a tree.", "answer": "An oak."},
        {"instruction": "Name a tree.", "input": "", "output": "An oak."},
        {"instruction": "Name a tree.", "context": None, "response": "An oak.", "category": "open"},
        {"messages": MESSAGES, "prompt": "Name a tree."},
        {"prompt": MESSAGES[:1], "completion": MESSAGES[1:]},
        {"conversations": [{"from": "human", "value": "Name a tree."}, {"from": "gpt", "value": "An oak."}]},
    ],
)
def test_prompts_and_chats(read, row, flags):
    assert read(lines(row), flags=flags).chats == [ASKED]


def test_alpaca_joins_its_input_and_keeps_indentation(read):
    row = {"system": "Be brief.", "instruction": "Complete.", "input": "def one():", "output": "    return 1"}
    row["text"] = "Here is a task. Complete. def one():    return 1"
    examples = read(json.dumps([row]), "json")
    assert [message.content for message in examples.chats[0]] == [
        "Be brief.",
        "Complete.\n\ndef one():",
        "    return 1",
    ]
    assert examples.ignored == ("text",)


def test_a_table_of_prompts_and_a_message_without_weight(read):
    assert read("Prompt;Completion\nName a tree.; An oak.\n", "csv").chats == [ASKED]
    (chat,) = read(lines({"messages": [MESSAGES[0], {**MESSAGES[1], "weight": 0}, *MESSAGES]})).chats
    assert [message.is_answer for message in chat] == [False, False, False, True]


def test_pairs(read):
    examples = read("label,sentence1,sentence2\nsame,It rains.,Rain falls.\n", "csv")
    assert (examples.texts, examples.pairs, examples.labels) == (["It rains."], ["Rain falls."], ["same"])
    examples = read(lines({"question": "is it open", "passage": "It opens at nine.", "idx": 0, "label": True}))
    assert (examples.pairs, examples.labels, examples.ignored) == (["It opens at nine."], ["True"], ("idx",))
    assert read("sentence1;sentence2;score\nIt rains.;Rain falls.;4,5\n", "csv").scores == [4.5]


def test_a_longer_ignored_text_gets_a_warning(read, recwarn):
    content = lines(*[{"text": "Broken", "full story": f"It broke in {n} weeks.", "label": "bad"} for n in (2, 3)])
    assert read(content, flags="--ignore-column 'full story'").texts == ["Broken"] * 2
    assert not recwarn
    with pytest.warns(UserWarning, match="does not read full story.*`--ignore-column 'full story'`"):
        assert read(content).texts == ["Broken"] * 2


def test_limits(read, monkeypatch):
    monkeypatch.setattr(decoding, "MAX_EXAMPLE_BYTES", 100)
    monkeypatch.setattr(decoding, "MAX_DATA_BYTES", 1000)
    assert len(read("short\n" + "x" * 99 + "\nshort", "txt").texts) == 3
    assert len(read(json.dumps(ROWS * 5), "json").texts) == 10  # the limit applies to an array's items
    long = [*ROWS, {"text": "x" * 101, "label": 0}]
    for content, suffix, message in [
        ("one\r\ntwo\r\n" + "x" * 101 + "\r\nfour", "txt", "line 3 is longer"),
        (lines(*long), "jsonl", "line 3 is longer"),
        (json.dumps(long), "json", r"\(item 3\) is longer"),
        ("123456789\n" * 101, "txt", "exceeds the limit"),
        (gzip.compress(b"123456789\n" * 200), "txt.gz", "exceeds the limit"),
    ]:
        with pytest.raises(ValueError, match=message):
            read(content, suffix)
    monkeypatch.setattr(decoding, "MAX_DATA_BYTES", 10_000)
    with pytest.raises(ValueError, match="row 3 is longer"):
        read(as_parquet(long), "parquet")


def test_the_parts_of_a_message_are_joined_and_each_needs_a_text(read):
    def chat(**last):
        parts = [{"type": "text", "text": "Boil "}, {"type": "text", **last}]
        return lines({"messages": [{"role": "user", "content": "Tea?"}, {"role": "assistant", "content": parts}]})

    assert read(chat(text="water."), "jsonl").chats[0][1].content == "Boil water."
    for content in (chat(text=None, value="water."), chat(value="water.")):
        with pytest.raises(ValueError, match="message 2 of line 1 has a part without a text"):
            read(content, "jsonl")


@pytest.mark.parametrize("suffix", ["jsonl", "json", "parquet"])
@pytest.mark.parametrize(
    "null",
    [None, {"role": "user", "content": None}, {"role": "system", "content": None}, {"role": None, "content": "Tea?"}],
)
def test_a_chat_with_a_null_message_is_left_out(read, null, suffix):
    rows = [{"messages": [null, *MESSAGES]}, {"messages": MESSAGES}, {"messages": MESSAGES}]
    content = {"jsonl": lines(*rows), "json": json.dumps(rows), "parquet": as_parquet(rows)}[suffix]
    with pytest.warns(DataWarning, match=r"left out 1 of 3 rows with a null message, first (line|row) 1"):
        examples = read(content, suffix)
    assert (examples.chats, examples.left_out) == ([ASKED] * 2, {"with a null message": 1})


@pytest.mark.parametrize(
    "fields",
    [
        {"messages": [{"from": "human", "value": None}, MESSAGES[1]]},
        {"messages": [{"role": "user", "parts": None}, MESSAGES[1]]},
        {"messages": [{"role": "user", "parts": [None]}, MESSAGES[1]]},
        {"messages": [{"role": "user", "content": [{"type": "text", "text": None}]}, MESSAGES[1]]},
        {"messages": [{"role": "user", "content": float("nan")}, MESSAGES[1]]},
        {"history": [[None, "An elm."]]},
        {"history": [{"role": "user", "content": None}, MESSAGES[1]]},
        {"system": {"role": "system", "content": None}},
    ],
)
def test_a_null_message_in_any_form_is_left_out(read, fields):
    with pytest.warns(DataWarning, match="left out 1 of 2 rows with a null message, first line 2"):
        assert read(lines({"messages": MESSAGES}, {"messages": MESSAGES} | fields)).chats == [ASKED]


def test_a_message_with_a_misspelt_key_is_not_taken_for_a_null_one(read):
    with pytest.raises(ValueError, match="message 1 of line 2 needs a role and a text"):
        read(lines({"messages": MESSAGES}, {"messages": [{"role": "user", "contnet": "Tea?"}, MESSAGES[1]]}))
