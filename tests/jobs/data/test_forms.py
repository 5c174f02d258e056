"""Each usual form of data gives its examples, and each remedy that a refusal offers gives what it promises."""

import gzip
import json
import re

import pytest

from tests.jobs.data_files import ASKED, MESSAGES, as_parquet, lines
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
    assert tuple(read(content, suffix, flags)) == CLASSIFIED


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


def test_a_longer_ignored_text_stops(remedies):
    row = {"text": "Broken", "full story": "It broke in a week.", "label": "bad"}
    both, other, alone = remedies(lines(row), "full story would be ignored")
    assert (both.texts, both.pairs) == (["Broken"], ["It broke in a week."])
    assert (other.texts, other.pairs, alone.texts, alone.pairs) == (["It broke in a week."], None, ["Broken"], None)
    both, other, alone = remedies(lines({"question": "Why?", "why": "It is cold."}), "ignored", flags="--task lm")
    assert [message.content for message in both.chats[0]] == ["Why?", "It is cold."]
    assert (other.texts, alone.texts) == (["It is cold."], ["Why?"])


def test_fractions_stop(remedies):
    scores, classes = remedies("text,label\nfine,4\nfair,2.5\n", "line 3 has the label 2.5", "csv")
    assert (scores.scores, scores.labels, classes.labels) == ([4, 2.5], None, ["4", "2.5"])


def test_answers_do_not_become_classes_by_mistake(remedies):
    content = lines(*({"question": f"{n} + 1?", "answer": f"It is {n + 1}."} for n in range(3)))
    answers, classes = remedies(content, "occur only once", flags="--label-column answer")
    assert answers.chats[2][1].content == classes.labels[2] == "It is 3."


@pytest.mark.parametrize(
    ("content", "suffix"),
    [("The kettle leaks.\t0\nA fine kettle.\t1\n", "txt"), ("0\tThe kettle leaks.\n1\tA fine kettle.\n", "tsv")],
)
def test_a_table_without_a_header_names_its_column_numbers(read, content, suffix):
    with pytest.raises(ValueError, match="add a header") as refusal:
        read(content, suffix)
    flags = re.search(r"--text '\{\d\}' --label '\{\d\}'", str(refusal.value))[0]
    assert tuple(read(content, suffix, flags)) == CLASSIFIED


def test_named_columns_decide(read):
    assert tuple(read("one\ttwo\n", "txt", "--task lm")) == (["one\ttwo"], None)
    examples = read(lines({"question": "Why?", "answer": "It is cold."}), flags="--task lm --text-column question")
    assert (examples.texts, examples.chats, examples.ignored) == (["Why?"], None, ("answer",))


def test_windows_1252_with_two_bytes_that_are_valid_utf8(read):
    texts = ["£5 for a thé", "CAFÉ’S MENU"]
    with pytest.warns(UserWarning, match="Windows-1252"):
        assert read("\n".join(texts).encode("cp1252"), "txt").texts == texts


def test_validation_data_has_the_form_of_the_training_data(read):
    with pytest.raises(ValueError, match=r"classification of texts, but the training data is for .* text pairs"):
        read(lines(*ROWS), like=read("premise,hypothesis,label\na,b,0\nc,d,1\n", "csv"))


@pytest.mark.parametrize(
    ("content", "suffix", "message"),
    [
        (json.dumps(ROWS)[:-1], "json", "not closed"),
        (json.dumps(ROWS) + "\n" + json.dumps(ROWS), "json", "line 2 continues after the end"),
        (json.dumps([*ROWS, {"text": ["x"], "label": 0}], indent=1), "json", r"line 10 \(item 3\) has several"),
        (gzip.compress(lines(*ROWS).encode())[:-9], "jsonl.gz", "not a complete gzip file"),
        ("text,label", "parquet", "cannot be read as Parquet"),
        (lines({"messages": MESSAGES[:1]}), "jsonl", "line 1 has no answer .* no row is complete"),
        (lines({"messages": [{"role": "assistant", "tool_calls": [{}]}]}), "jsonl", "calls a tool"),
        (lines({"messages": [*MESSAGES, {"role": "asistant", "content": "Yes."}]}), "jsonl", "the role 'asistant'"),
        ('text,score\nfine,"1,234"\n', "csv", "line 2 .* ambiguous"),
    ],
    ids=range(9),
)
def test_errors_name_the_cause(read, content, suffix, message):
    with pytest.raises(ValueError, match=message):
        read(content, suffix)


def test_limits(read, monkeypatch):
    monkeypatch.setattr(decoding, "MAX_LINE_BYTES", 100)
    monkeypatch.setattr(decoding, "MAX_FILE_BYTES", 1000)
    assert len(read("short\n" + "x" * 100 + "\nshort", "txt").texts) == 3
    assert len(read(json.dumps(ROWS * 5), "json").texts) == 10  # the limit applies to an array's items
    long = [*ROWS, {"text": "x" * 101, "label": 0}]
    for content, suffix, message in [
        ("one\r\ntwo\r\n" + "x" * 101 + "\r\nfour", "txt", "line 3 is longer"),
        (lines(*long), "jsonl", "line 3 is longer"),
        (json.dumps(long), "json", r"\(item 3\) is longer"),
        ("123456789\n" * 101, "txt", "exceeds the limit"),
        (gzip.compress(b"123456789\n" * 200), "txt.gz", "exceeds the limit .* at line 101"),
    ]:
        with pytest.raises(ValueError, match=message):
            read(content, suffix)
    monkeypatch.setattr(decoding, "MAX_FILE_BYTES", 10_000)
    with pytest.raises(ValueError, match="row 3 is longer"):
        read(as_parquet(long), "parquet")


def test_the_parts_of_a_message_are_joined_and_each_needs_a_text(read):
    def chat(**last):
        parts = [{"type": "text", "text": "Boil "}, {"type": "text", **last}]
        return lines({"messages": [{"role": "user", "content": "Tea?"}, {"role": "assistant", "content": parts}]})

    assert read(chat(text="water."), "jsonl").chats[0][1].content == "Boil water."
    for content in (chat(text=None), chat(value="water.")):
        with pytest.raises(ValueError, match="message 2 of line 1 has a part without a text"):
            read(content, "jsonl")
