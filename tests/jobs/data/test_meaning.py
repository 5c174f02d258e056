"""Whatever could change the meaning of an example is read, or stops the command until an option decides."""

import re
from pathlib import Path

import pytest

from tests.jobs.data_files import ASKED, MESSAGES, as_parquet, lines, texts_and_labels
from wavelet._utils.text.warnings import DataWarning
from wavelet.jobs.summary import summarize

pytestmark = pytest.mark.filterwarnings("ignore:.*only (line|row)")

PROMPT = {"prompt": "Name a tree.", "completion": "An oak."}
SHAREGPT = [{"from": "human", "value": "Name a tree."}, {"from": "gpt", "value": "An oak."}]
BRIEF = ("system", "Be brief.", False)
EARLIER = [("user", "Hello.", False), ("assistant", "Good day.", False)]
REASONED = ("assistant", "<think>\nOaks are trees.\n</think>\n\nAn oak.", True)


def reviews(*labels, **columns):
    rows = [{"text": f"The kettle number {n} leaks.", "label": label} for n, label in enumerate(labels)]
    return [row | {name: values[n] for name, values in columns.items()} for n, row in enumerate(rows)]


@pytest.mark.parametrize(
    ("row", "beginning"),
    [
        ({"conversations": SHAREGPT, "system": "Be brief."}, [BRIEF]),
        ({"messages": [{"role": "system", "content": "Be brief."}, *MESSAGES], "system": "Be brief."}, [BRIEF]),
        ({"prompt": MESSAGES[:1], "completion": MESSAGES[1:], "system": "Be brief."}, [BRIEF]),
        ({**PROMPT, "system_prompt": "Be brief."}, [BRIEF]),
        ({**PROMPT, "system": "Be brief.", "history": [["Hello.", "Good day."]]}, [BRIEF, *EARLIER]),
        ({**PROMPT, "history": [{"role": role, "content": text} for role, text, _ in EARLIER]}, EARLIER),
        ({**PROMPT, "system": "", "history": []}, []),
    ],
)
def test_system_prompts_and_earlier_turns_are_read(read, row, beginning):
    examples = read(lines(row))
    assert (examples.chats, examples.ignored) == ([[*beginning, *ASKED]], ())


@pytest.mark.parametrize(
    "row",
    [
        {"messages": [{"role": "system", "content": "Be brief."}, *MESSAGES], "system": "Be lengthy."},
        {**PROMPT, "system": "Be brief.", "history": "We have talked."},
    ],
)
def test_a_beginning_that_cannot_be_read_stops(remedies, row):
    (examples,) = remedies(lines(row), "system|history")
    assert examples.chats == [[BRIEF, *ASKED]]


@pytest.mark.parametrize(
    ("choices", "answers"),
    [
        (["oak", "cod"], [0, 1]),
        (["oak", "cod"], ["1", "2"]),
        (["oak", "cod"], ["A", "b"]),
        (["oak", "cod"], ["oak", "cod"]),
        ({"A": "oak", "B": "cod"}, ["A", "B"]),
        ({"text": ["oak", "cod"], "label": ["A", "B"]}, ["A", "B"]),
    ],
)
def test_choices_are_in_the_prompt(read, choices, answers):
    rows = [{"question": "Which?", "subject": "nature", "choices": choices, "answer": answer} for answer in answers]
    chats = [[message.content for message in chat] for chat in read(lines(*rows)).chats]
    assert chats == [["Which?\n\nA. oak\nB. cod", answer] for answer in ("A. oak", "B. cod")]


def test_numbers_of_choices_must_be_clear(read):
    rows = [{"question": "Which?", "choices": ["oak", "cod", "elk"], "answer": 1}]
    with pytest.raises(ValueError, match="count from 0 or from 1"):
        read(lines(*rows))
    assert read(as_parquet(rows, answer=["A", "B", "C"]), "parquet").chats[0][1].content == "B. cod"


def test_one_stray_answer_does_not_turn_the_others_into_bare_numbers(remedies):
    rows = [{"question": "Which?", "choices": ["oak", "cod"], "answer": answer} for answer in (0, "n/a", 1)]
    (examples,) = remedies(lines(*rows), "line 2 has the answer 'n/a'")
    assert [chat[1].content for chat in examples.chats] == ["A. oak", "B. cod"]


def test_choices_beside_a_class_stop(remedies):
    rows = [{"question": "Which?", "choices": ["oak", "cod"], "label": label} for label in (0, 1)]
    picking, ignoring = remedies(lines(*rows), "choices would be ignored", flags="--text-column question")
    assert (picking.chats[1][1].content, ignoring.labels) == ("B. cod", ["0", "1"])


@pytest.mark.parametrize("flags", ["", "--text-column prompt --answer-column completion"])
@pytest.mark.parametrize(("good", "bad"), [(True, False), (1, 0), ("TRUE", "FALSE")])
def test_answers_that_are_marked_bad_stop(remedies, good, bad, flags):
    content = lines({**PROMPT, "label": good}, {**PROMPT, "completion": "A cod.", "label": bad})
    only_good, both = remedies(content, "mark them as bad", flags=flags)
    assert (only_good.chats, sum(only_good.left_out.values()), len(both.chats)) == ([ASKED], 1, 2)


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "Name a tree.", "chosen": "An oak.", "rejected": "A cod."},
        {"conversations": SHAREGPT[:1], "chosen": SHAREGPT[1], "rejected": {"from": "gpt", "value": "A cod."}},
        {"prompt": "Name a tree.", "chosen": MESSAGES[1:], "rejected": [{"role": "assistant", "content": "A cod."}]},
        {"prompt": "Name a tree.", "chosen": MESSAGES, "rejected": MESSAGES[:1]},
    ],
)
def test_preferences_are_named_and_their_chosen_answers_can_be_trained(remedies, row):
    (examples,) = remedies(lines(row), r"preference data.*examples/preferences\.py")
    assert examples.chats == [ASKED]


@pytest.mark.parametrize(
    "row",
    [
        {"messages": [MESSAGES[0], {**MESSAGES[1], "thinking": "Oaks are trees."}]},
        {**PROMPT, "reasoning": "Oaks are trees."},
    ],
)
def test_reasoning_is_used_or_ignored_on_request(remedies, row):
    used, ignored = remedies(lines(row), "would be ignored")
    assert (used.chats, used.ignored) == ([[ASKED[0], REASONED]], ())
    assert (ignored.chats, len(ignored.ignored)) == ([ASKED], 1)


@pytest.mark.parametrize(
    "rows",
    [
        [{"messages": [MESSAGES[0], {**MESSAGES[1], **field}]} for field in ({"train": False}, {"name": "Ada"})],
        [{"messages": [MESSAGES[0], {**MESSAGES[1], "weight": 0.5}]}],
        [{"messages": MESSAGES, "tools": [{"name": "plant"}]}],
        [{"messages": MESSAGES, "response": "An elm."}],
        [{**PROMPT, "options": {"temperature": 1}}],
        reviews(0, 1, aspect=["kettle", "kettle number"]),
    ],
)
def test_a_short_column_or_field_stops_and_each_remedy_works(remedies, rows):
    *_, ignoring = remedies(lines(*rows), "could change what an example means")
    assert ignoring.ignored
    assert len(ignoring.texts) == len(rows)


@pytest.mark.parametrize(
    "rows",
    [
        [{**PROMPT, "rating": rating} for rating in (1, 5)],
        [{**PROMPT, "tone": "dry", "persona": "a bard"}],
        [{**PROMPT, "stage": stage} for stage in ("draft", "final")],
        reviews(0, 1, topic=["tea", "coffee"]),
        reviews(0, 1, weight=[0, 2.5]),
        [{"text": "Fine tea, bad cake.", "on": on, "label": on == "tea"} for on in ("tea", "cake")],
    ],
)
def test_an_unknown_column_that_could_matter_gets_a_warning(read, rows):
    with pytest.warns(DataWarning, match="the model does not read"):
        examples = read(lines(*rows))
    assert examples.ignored
    assert len(examples.texts) == len(rows)


@pytest.mark.parametrize(
    "rows",
    [
        [{**PROMPT, "id": 7, "source": "a guide", "category": "open", "tools": "[]", "label": True}] * 2,
        [{"messages": [{**message, "id": 1, "refusal": None} for message in MESSAGES], "prompt": "Name a tree."}],
        reviews(0, 1, textID=["a0f3", "b1f3"], selected_text=["number 0", "leaks"], likes=[3, 40]),
        reviews(0, 1, label_text=["bad", "good"], created_at=["Monday 3 May, 10:00", "Tuesday 4 May, 11:00"]),
    ],
)
def test_bookkeeping_is_listed_and_does_not_stop(read, rows):
    examples = read(lines(*rows))
    assert len(examples.ignored) > 1
    assert len(examples.texts) == len(rows)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--ignore-column sytem", "correct --ignore-column sytem"),
        ("--reasoning-column thinkng", "correct --reasoning-column"),
        ("--drop-rows label=flase", "matches no row, and the data has values such as true, false"),
        ("--drop-rows label=flase --validation other.jsonl", "mark them as bad"),
        ("--drop-rows label", "give COLUMN=VALUE"),
        ("--text-column prompt --ignore-column prompt", "both used and ignored"),
    ],
)
def test_a_mistyped_option_stops(read, flags, message):
    labels = [True, False] if "drop" in flags else [None]
    with pytest.raises(ValueError, match=message):
        read(lines(*({**PROMPT, "label": label} for label in labels)), flags=flags)


def test_an_offered_option_quotes_a_name_with_a_space(read):
    content = "prompt,Complex CoT,completion\nWhy?,Let me think it over.,So.\nHow?,That needs more thought.,Thus.\n"
    with pytest.raises(ValueError, match="`--reasoning-column 'Complex CoT'`"):
        read(content, "csv")


def test_a_column_that_is_used_and_ignored_is_named_as_the_file_spells_it(read):
    with pytest.raises(ValueError, match="the column Tree Note is both used and ignored"):
        read("Tree Note,label\nx,a\ny,b\n", "csv", flags="--text-column tree_note --ignore-column tree_note")


@pytest.mark.parametrize(
    ("content", "suffix", "first"),
    [
        ('text,label\n"two\nlines",a\n,a\nfine,b\n ,b\n', "csv", "line 4"),
        (lines(*reviews(0, None, 1, float("nan"))), "jsonl", "line 2"),
        (lines(PROMPT, {**PROMPT, "completion": " "}, PROMPT, {"prompt": "Why?"}), "jsonl", "line 2"),
        (lines(*[{"messages": MESSAGES[:1]}, {"messages": MESSAGES}] * 2), "jsonl", "line 1"),
        (as_parquet(reviews(0, 1, -1, -1), label=["bad", "good"]), "parquet", "row 3"),
    ],
    ids=["text", "label", "answer", "chat", "named classes"],
)
def test_incomplete_rows_are_left_out_and_counted(read, content, suffix, first):
    with pytest.warns(DataWarning, match=f"left out 2 of 4 rows .* first {first}"):
        examples = read(content, suffix)
    assert len(examples.texts) == 2
    assert any(line.startswith("Rows left out: 2 with no") for line in summarize(examples, 2, 0))


@pytest.mark.filterwarnings("ignore:.*has the label -1")
def test_minus_one_may_mean_no_label(read, remedies, recwarn):
    assert read(lines(*reviews(-1, 1, -1, 1))).classes == ["-1", "1"]
    assert not recwarn
    dropped, kept = remedies(lines(*reviews(0, 1, 2, -1)), "line 4 has the label -1")
    assert (dropped.classes, len(kept.classes)) == (["0", "1", "2"], 4)
    with pytest.warns(DataWarning, match="has the label -1"):
        assert len(read(lines(*reviews(-1, 0, 1))).classes) == 3


def test_class_names_keep_their_order_and_reach_validation_data(read):
    named = as_parquet(reviews(1, 0), label=["poor", "fine"])
    numbered, spelt = lines(*reviews(1, 0)), lines(*reviews("fine", "poor"))
    training = read(named, "parquet")
    assert (training.labels, training.classes) == (["fine", "poor"], ["poor", "fine"])
    assert read(numbered, like=training).labels == read(spelt, like=training).labels == ["fine", "poor"]
    assert read(named, "parquet", like=read(numbered)).labels == ["1", "0"]
    assert read(named, "parquet", like=read(spelt)).labels == ["fine", "poor"]
    assert read(named, "parquet", "--task regression").scores == [1, 0]


def test_fasttext(read):
    examples = read("__label__bad It leaks.\n\n__label__good It boils.\n", "txt")
    assert texts_and_labels(examples) == (["It leaks.", "It boils."], ["bad", "good"])


def test_the_fields_of_an_object_can_be_named(read, remedies):
    assert not remedies(
        lines({"translation": {"en": "Name a tree.", "xx": "Nenne einen Baum."}}), "{translation.xx}  'N"
    )
    flags = "--text-column translation.en --answer-column translation.xx"
    assert read(lines({"translation": {"en": "Name a tree.", "xx": "An oak."}}), flags=flags).chats == [ASKED]


def test_an_unknown_header_is_advised_by_its_names_and_never_trained_on(read, remedies):
    content = "Same\t#1 ID\tLeft\tRight\n" + "".join(
        f"{n % 2}\t9{n}\tIt rains a lot.\tRain falls now.\n" for n in range(4)
    )
    assert not remedies(content, "--label '{Same}'` to classify .--pair adds", "tsv")
    examples = read(content, "tsv", "--text {Left} --pair {Right} --label {Same}")
    assert (examples.pairs, examples.labels) == (["Rain falls now."] * 4, ["0", "1", "0", "1"])
    with pytest.warns(DataWarning, match="taken for a header"):
        assert read(content, "tsv", "--text-column 3 --label-column 1").classes == ["0", "1"]
    content = "Mail,Team\nMy kettle leaks.,repairs\nWhere is my bill?,sales\n"
    named, *_ = remedies(content, "If the first line is no header", "csv")
    assert named.labels == ["repairs", "sales"]


@pytest.mark.parametrize(
    ("content", "suffix", "flags", "example"),
    [
        (lines({"words": ["Ada", "sings"], "ner": ["B-PER", "O"]}), "jsonl", "", "token_classification"),
        (lines({"tokens": ["Ada"], "labels": [1]}), "jsonl", "--text-column tokens", "token_classification"),
        (lines(*reviews(["leak", "rust"], ["rust"])), "jsonl", "", "multi_label"),
        (lines(*reviews("leak;rust", "leak", "rust")), "jsonl", "", "multi_label"),
        ("It leaks.\t2\nIt rusts.\t2,3\n", "tsv", "--text-column 1 --label-column 2", "multi_label"),
        ("note,leak,rust\nIt leaks a lot.,1,0\nIt rusts a lot.,0,1\n", "csv", "", "multi_label"),
        ("text,leak,rust\nIt leaks.,1,0\n", "csv", "--label-column leak,rust", "multi_label"),
        ("__label__leak __label__rust It is old.\n", "txt", "", "multi_label"),
        (lines({"conversations": [SHAREGPT[0], {"from": "function_call", "value": "{}"}]}), "jsonl", "", "tool_calls"),
        (lines({"messages": [{"role": "assistant", "content": [{"type": "tool_use"}]}]}), "jsonl", "", "tool_calls"),
    ],
    ids=range(10),
)
def test_forms_that_need_a_job_file_name_an_example(read, content, suffix, flags, example):
    with pytest.raises(ValueError, match="needs a job file") as refusal:
        read(content, suffix, flags)
    named = re.search(r"examples/\w+\.py", str(refusal.value))[0]
    assert named == f"examples/{example}.py"
    assert (Path(__file__).parents[3] / named).is_file()


@pytest.mark.parametrize(("task", "message"), [("regression", "read as 2.3"), ("classification", "Each combination")])
def test_lists_of_classes_warn_under_any_task(read, task, message):
    with pytest.warns(DataWarning, match=message):
        read(lines(*reviews("2", "2,3")), flags=f"--task {task}")
    assert len(read(lines(*reviews("Food, drink", "Travel"))).classes) == 2


def test_nothing_from_a_file_controls_the_terminal(read):
    red = "\x1b[31m"
    examples = read(lines(*reviews(f"{red}bad", "good", **{f"{red}_id": [1, 2]})))
    summary = "".join(summarize(examples, 2, 0))
    with pytest.warns(DataWarning, match="does not read") as caught:
        read(lines({**PROMPT, f"{red}tone": "dry"}))
    assert (summary.count(r"\x1b"), "\x1b" in summary + str(caught[0].message)) == (3, False)
