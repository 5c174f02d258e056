"""Templates take fields from any record, and data whose columns are not recognized is offered one."""

import csv
import io
import re
import shlex

import pytest

from tests.jobs.conftest import remedies_in
from tests.jobs.data_files import ASKED, MESSAGES, as_parquet, lines, texts_and_labels
from wavelet._utils.text.warnings import DataWarning
from wavelet.jobs import FineTuning
from wavelet.jobs.summary import summarize

pytestmark = pytest.mark.filterwarnings("ignore:.*only (line|row)")

TREES = ["oak", "elm", "ash", "fir", "yew", "box"]
RECORD = {
    "Tree Name": "oak",
    "age": 0,
    "height.max": 40,
    "leaf": {"Shape": "lobed", "colours": ["green", "brown"]},
    "uses": [{"name": "ships"}, {"name": "casks"}],
    "stored": '{"bark": ["rough"]}',
    "note": "{age} {0.__class__} {{ \\n",
}


def contents(examples):
    return [[message.content for message in chat] for chat in examples.chats]


def as_csv(rows):
    file = io.StringIO()
    csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])
    return file.getvalue()


@pytest.mark.parametrize(
    ("template", "text"),
    [
        ("{tree name}, {TREE_NAME}: {age}", "oak, oak: 0"),
        ("{height.max} m", "40 m"),
        ("{leaf.shape} {leaf.colours[0]} {leaf.colours[-1]}", "lobed green brown"),
        ("{uses[*].name}", "ships\ncasks"),
        ("{stored.bark}", "rough"),
        (r"{{{age}}}\n\t\\n \d", "{0}\n\t\\n \\d"),
        ("Note: {note}", "Note: {age} {0.__class__} {{ \\n"),
    ],
)
def test_fields(read, template, text):
    assert read(lines(RECORD), flags=f"--task lm --text {shlex.quote(template)}").texts == [text]


@pytest.mark.parametrize(
    ("template", "message"),
    [
        ("{age.__class__}", "no row has a value for {age.__class__}"),
        ("{note.upper()}", "no row has a value"),
        ("{age} {note!r:>9}", "no row has a value for {note!r:>9}"),
        ("{agee}", "no column is named agee. These are its fields:\n  {Tree Name} "),
        ("{leaf.colours}.", "write {leaf.colours[0]} for its first item"),
        ("{leaf}.", "name a field, such as {leaf.Shape}"),
        ("{age", "which is no field"),
        ("{}", "which is no field"),
        ("age", "put a column's name in braces, as in {age}"),
    ],
)
def test_a_template_only_looks_values_up_and_its_errors_name_the_remedy(read, template, message):
    with pytest.raises(ValueError, match=re.escape(message)):
        read(lines(RECORD), flags=f"--task lm --text {shlex.quote(template)}")


@pytest.mark.parametrize("suffix", ["jsonl", "csv", "parquet"])
def test_prompts_from_any_format(read, suffix):
    rows = [{"Wood": tree, "Kind": "hard", "Facts": {"use": [f"{tree} beams"]}, "system": "Unused."} for tree in TREES]
    content = {"jsonl": lines(*rows), "csv": as_csv(rows), "parquet": as_parquet(rows)}[suffix]
    flags = "--system 'Be brief.' --prompt 'Is {wood} {kind}?' --answer '{facts.use[0]}'"
    examples = read(content, suffix, flags)
    assert contents(examples) == [["Be brief.", f"Is {tree} hard?", f"{tree} beams"] for tree in TREES]
    assert examples.ignored == ("system",)
    assert read(content, suffix, flags, like=examples).chats == examples.chats


def test_classes_scores_and_chats(read):
    rows = [{"a": "Tall", "b": tree, "votes": {"mean": n / 2}, "kind": n % 2} for n, tree in enumerate(TREES[:2])]
    named = as_parquet(rows, kind=["soft", "hard"])
    assert texts_and_labels(read(named, "parquet", "--text '{a} {b}' --label {kind}")) == (
        ["Tall oak", "Tall elm"],
        ["soft", "hard"],
    )
    assert contents(read(named, "parquet", "--prompt {b} --answer 'It is {kind}.'"))[1] == ["elm", "It is hard."]
    scored = read(lines(*rows), flags="--text {a} --pair '{b}s' --label {votes.mean} --task regression")
    assert (scored.pairs, scored.scores) == (["oaks", "elms"], [0, 0.5])
    assert read(lines({"log": {"turns": MESSAGES}}), flags="--text {log.turns}").chats == [ASKED]


def test_a_column_that_a_template_uses_is_not_added_again(read):
    row = {"question": "Which?", "choices": ["oak", "cod"], "answer": "oak"}
    examples = read(lines(row), flags="--prompt '{question} {choices[0]} or {choices[1]}' --answer {answer}")
    assert contents(examples) == [["Which? oak or cod", "oak"]]


def test_empty_fields_are_counted_and_empty_answers_left_out(read):
    rows = [{"c": "A wood.", "q": "Which?", "a": ["oak"]}, {"q": "Why?", "a": ["elm"]}, {"c": "A", "q": "B", "a": []}]
    with pytest.warns(DataWarning) as warned:
        examples = read(lines(*rows), flags="--prompt '{c} {q}' --answer 'The {a[0]}.'")
    assert contents(examples) == [["A wood. Which?", "The oak."], ["Why?", "The elm."]]
    assert "1 of 3 rows leave a field of --prompt empty, first {c} in line 2" in str(warned[0].message)
    assert "left out 1 of 3 rows" in str(warned[1].message)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"prompt": "{a}"}, "give --answer"),
        ({"text": "{a}", "text_column": "a"}, "same role"),
        ({"answer": "{a}", "label": "{b}"}, "--answer trains a language model, and --label does not"),
    ],
)
def test_contradictions(options, message):
    with pytest.raises(ValueError, match=message):
        FineTuning(**options)


def test_questions_on_a_passage_are_offered_their_first_answer(read, remedies):
    rows = [
        {
            "id": f"q{n}",
            "title": f"Part {n // 3}",
            "context": f"The tree by the gate is an old {tree}.",
            "question": "Which tree is it?",
            "answers": {"text": [tree], "answer_start": [31]},
        }
        for n, tree in enumerate(TREES)
    ]
    (examples,) = remedies(lines(*rows), r"\{answers.text\[0\]\} +'oak'")
    assert contents(examples) == [[f"{row['context']}\n\n{row['question']}", *row["answers"]["text"]] for row in rows]
    flags = "--text-column question --answer-column answers.text"
    assert [answer for _, answer in contents(read(lines(*rows), flags=flags))] == TREES


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("id", [1, 2, 3, 4, 5, 6]),
        ("user_id", [1, 2] * 3),
        ("row", [11, 12, 13, 14, 15, 16]),
        ("key", [f"k{n}" for n in range(6)]),
        ("page", ["https://example.org/a", "https://example.org/b"] * 3),
        ("sender", ["ada@example.org", "bob@example.org"] * 3),
        ("posted", ["2020-01-01", "2020-01-02"] * 3),
    ],
)
@pytest.mark.parametrize("suffix", ["jsonl", "csv"])
def test_no_column_of_ids_or_addresses_is_offered(read, name, values, suffix):
    rows = [{name: value, "story": f"There stood an old {tree}."} for value, tree in zip(values, TREES, strict=True)]
    with pytest.raises(ValueError, match=f"{{{name}}}") as refusal:
        read(lines(*rows) if suffix == "jsonl" else as_csv(rows), suffix)
    offers = remedies_in(refusal)
    assert offers[0] == "--text '{story}' --task lm"
    assert not [offer for offer in offers if "--label" in offer or "--answer" in offer]


CALLS = [
    {"Caller Name": ("Ada", "Bo")[n % 2], "What-Happened": f"The {tree} has lost its leaves.", "Team": "abc"[n // 2]}
    for n, tree in enumerate(TREES)
]


@pytest.mark.parametrize("suffix", ["jsonl", "csv"])
def test_each_possible_label_is_offered_under_the_name_that_the_file_gives_it(read, suffix):
    content = lines(*CALLS) if suffix == "jsonl" else as_csv(CALLS)
    offer = "`--text '{What-Happened}' --label '{?}'` to classify (the label could be {Caller Name} or {Team})"
    with pytest.raises(ValueError, match=re.escape(offer)):
        read(content, suffix)
    examples = read(content, suffix, flags="--text '{What-Happened}' --label '{team}'")
    assert examples.labels == [call["Team"] for call in CALLS]
    assert summarize(examples, 6, 0)[2:4] == [
        "Columns used: What-Happened (--text-column), Team (--label-column)",
        "Columns ignored: Caller Name",
    ]


def test_a_field_that_records_spell_differently_is_shown_once(read):
    rows = [{("Tree Note" if n < 3 else "tree_note"): call["What-Happened"]} | call for n, call in enumerate(CALLS)]
    with pytest.raises(ValueError, match="These are its fields") as refusal:
        read(lines(*rows))
    shown = re.findall(r"^  \{(.*?)\}", str(refusal.value), re.MULTILINE)
    assert shown == ["Tree Note", *CALLS[0]]


def test_columns_of_zeros_and_ones_are_named_as_the_file_names_them(read):
    rows = [{"Note": call["What-Happened"], "Is Dry": n % 2, "Is Old": n // 3} for n, call in enumerate(CALLS)]
    with pytest.raises(ValueError, match="Is Dry, Is Old look like one label each"):
        read(as_csv(rows), "csv")


def test_a_note_among_scores_leads_to_leaving_its_row_out(read):
    stars = ["1.5", "2", "n/a", "2", "1.5", "2"]
    content = as_csv([{"Note": call["What-Happened"], "Stars / 5": n} for call, n in zip(CALLS, stars, strict=True)])
    flags = ""
    for _ in range(2):
        with pytest.raises(ValueError, match="Stars / 5") as refusal:
            read(content, "csv", flags=flags)
        flags += f" {remedies_in(refusal)[0]}"
    examples = read(content, "csv", flags=flags)
    assert (examples.scores, examples.left_out) == ([1.5, 2, 2, 1.5, 2], {"with Stars / 5=n/a": 1})


def test_a_column_that_is_named_as_a_label_is_offered_first(read):
    rows = [{"Category" if name == "Team" else name: value for name, value in call.items()} for call in CALLS]
    with pytest.raises(ValueError, match=re.escape("'{Category}'` to classify, or")):
        read(lines(*rows))


def test_a_table_of_three_unknown_columns(read):
    rows = [
        {"Subject": f"About my {tree}", "Body": f"The {tree} has lost its leaves.", "Desk": ("care", "sales")[n // 3]}
        for n, tree in enumerate(TREES)
    ]
    with pytest.raises(ValueError, match=r"\{Desk\} +'care'") as refusal:
        read(as_csv(rows), "csv")
    assert remedies_in(refusal) == ["--text '{?}' --label '{Desk}'", "--prompt '{?}' --answer '{?}'"]
