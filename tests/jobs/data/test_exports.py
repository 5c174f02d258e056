"""The files that annotation tools, data frames and tuning services write give the examples that they mean."""

import csv
import io
import json

import pytest

from tests.jobs.conftest import remedies_in, settings_of
from tests.jobs.data_files import ASKED, MESSAGES, lines, texts_and_labels
from wavelet._utils.text.warnings import DataWarning

pytestmark = pytest.mark.filterwarnings("ignore:.*only (line|row)")

TEXTS = ["The oak is sound.", "The elm, alas, rots.", "The ash is sound; keep it.", "The fir rots."]
LABELS = ["keep", "fell", "keep", "fell"]
ROWS = [{"text": text, "label": label} for text, label in zip(TEXTS, LABELS, strict=True)]
BRIEF = ("system", "Be brief.", False)


def turns(user, assistant, field, wrap):
    return [{"role": role, field: wrap(text)} for role, (_, text, _) in zip((user, assistant), ASKED, strict=True)]


def as_parts(text):
    return [{"text": text}]


@pytest.mark.parametrize(
    "row",
    [
        {"systemInstruction": {"parts": as_parts("Be brief.")}, "contents": turns("user", "model", "parts", as_parts)},
        {
            "schemaVersion": "one",
            "system": as_parts("Be brief."),
            "messages": turns("user", "assistant", "content", as_parts),
        },
        {"messages": [{"role": "System", "content": "Be brief."}, *turns("User", "Chatbot", "content", str)]},
        {"system": "Be brief.", "conversation": [{"human": "Name a tree.", "assistant": "An oak."}]},
    ],
    ids=["gemini", "bedrock", "cohere", "swift"],
)
def test_chats(read, row):
    assert read(lines(row)).chats == [[BRIEF, *ASKED]]


@pytest.mark.parametrize(("key", "message"), [("functionCall", "calls a tool"), ("fileData", "type 'fileData'")])
def test_a_part_that_is_no_text_stops(read, key, message):
    with pytest.raises(ValueError, match=message):
        read(lines({"contents": turns("user", "model", "parts", lambda _: [{key: {}}])}))


def test_contents_may_also_be_a_text(read):
    rows = [{"contents": row["text"], "label": row["label"]} for row in ROWS]
    assert texts_and_labels(read(lines(*rows), flags="--text-column contents")) == (TEXTS, LABELS)


def test_a_message_without_loss_is_not_learned(read):
    content = lines(
        {"messages": [MESSAGES[0], {**MESSAGES[1], "loss": False}, MESSAGES[0], {**MESSAGES[1], "loss": True}]}
    )
    assert [message.is_answer for message in read(content).chats[0]] == [False, False, False, True]
    assert read(content, flags="--ignore-column loss").chats == [ASKED * 2]


@pytest.mark.parametrize("write", [json.dumps, repr])
@pytest.mark.parametrize("flags", ["", "--text-column messages"])
def test_chats_in_the_cells_of_a_table(read, write, flags):
    file = io.StringIO()
    csv.writer(file).writerows([["messages"], [write(MESSAGES)]])
    assert read(file.getvalue(), "csv", flags).chats == [ASKED]
    with pytest.raises(ValueError, match="line 2 has no list of messages"):
        read(file.getvalue().replace("}]", "}"), "csv", flags)


def test_an_answer_in_json_stays_text(read):
    answer = json.dumps([{"role": "oak"}])
    assert read(lines({"prompt": "Who?", "completion": answer})).chats[0][1].content == answer


@pytest.mark.parametrize(
    "frame",
    [
        {"text": dict(enumerate(TEXTS)), "label": dict(enumerate(LABELS))},
        dict(enumerate(ROWS)),
        {"columns": ["text", "label"], "index": [0, 1, 2, 3], "data": [[*row.values()] for row in ROWS]},
        {"schema": {}, "data": ROWS},
    ],
    ids=["columns", "index", "split", "table"],
)
def test_a_data_frame_as_one_object(read, frame):
    assert texts_and_labels(read(json.dumps(frame), "json")) == (TEXTS, LABELS)


@pytest.mark.parametrize("content", [lines(*ROWS), json.dumps(ROWS, indent=1)], ids=["lines", "array"])
def test_json_in_a_text_file(read, content):
    assert texts_and_labels(read(content, "txt")) == (TEXTS, LABELS)
    assert read(content, "txt", "--task lm").texts == TEXTS


@pytest.mark.parametrize("form", ["{0};{1}", "{0},{1}", "{0} ||| {1}", "{0}@{1}", "{0} {1}", "{1};{0}"])
def test_lines_with_labels_are_not_plain_text(remedies, form):
    written = list(map(form.format, TEXTS, LABELS, strict=True))
    classified, whole = remedies("\n".join(written), "seem to have labels", "txt")
    assert (texts_and_labels(classified), whole.texts) == ((TEXTS, LABELS), written)


@pytest.mark.parametrize(
    "texts", [TEXTS, [f"Well, {text}" for text in TEXTS], ["Hello, world", "Goodbye, moon"], ["[Verse]", "{oak}"]]
)
def test_prose_is_plain_text(read, texts):
    assert texts_and_labels(read("\n".join(texts), "txt")) == (texts, None)


def test_a_short_row_does_not_change_what_the_columns_mean(read):
    content = "An oak.;keep;3\nAn elm.;fell;4\n" * 10 + "An ash.;keep"
    assert read(content, "txt", "--text-column 1 --label-column 2").classes == ["fell", "keep"]


def test_one_folder_for_each_class(tmp_path):
    for number, row in enumerate(ROWS):
        (tmp_path / row["label"]).mkdir(exist_ok=True)
        (tmp_path / row["label"] / f"{number}.txt").write_text(f"{row['text']}\nSo it seems.")
    with pytest.raises(ValueError, match="fell, keep, which could be classes") as refusal:
        settings_of("").read(tmp_path)
    classifying, modelling = map(settings_of, remedies_in(refusal))
    assert len(modelling.read(tmp_path).texts) == 8
    (tmp_path / "sources.txt").write_text("From the forester.")
    with pytest.warns(DataWarning, match="first sources"):
        texts, labels = texts_and_labels(classifying.read(tmp_path))
    assert dict(zip(texts, labels, strict=True)) == {f"{row['text']}\nSo it seems.": row["label"] for row in ROWS}
    listed = settings_of(f"--data x --data {tmp_path / 'fell/1.txt'}").read(tmp_path / "keep/0.txt")
    assert (len(listed.texts), listed.labels) == (4, None)


def test_tables_in_folders_keep_their_own_labels(tmp_path):
    for name in ("north", "south"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "a.txt").write_text("__label__keep An oak.\n__label__fell An elm.")
    assert settings_of("").read(tmp_path).labels == ["keep", "fell"] * 2


def test_a_text_with_only_its_address_and_date_is_plain_text(read):
    rows = [{"text": text, "timestamp": "2020-01-01", "url": "https://example.org"} for text in TEXTS]
    assert texts_and_labels(read(lines(*rows))) == (TEXTS, None)
    with pytest.raises(ValueError, match=r"--label '{label_id}'"):
        read(lines(*({**row, "label_id": n % 2} for n, row in enumerate(rows))))


def test_a_score_among_other_measurements_is_asked_about(read, remedies):
    rows = [{"text": text, "id": n, "score": n / 2} for n, text in enumerate(TEXTS)]
    assert read(lines(*rows)).scores == [0, 0.5, 1, 1.5]
    scored, plain = remedies(lines(*({**row, "words": len(row["text"])} for row in rows)), "only describes the text")
    assert (scored.scores, plain.task, plain.texts) == ([0, 0.5, 1, 1.5], "lm", TEXTS)


@pytest.mark.filterwarnings("ignore:.*has the label NA")
def test_a_missing_label_as_r_writes_it(remedies):
    dropped, kept = remedies(
        ",text,label\n1,An oak.,keep\n2,An elm.,fell\n3,An ash.,NA\n", "line 4 has the label NA", "csv"
    )
    assert (dropped.labels, kept.labels) == (["keep", "fell"], ["keep", "fell", "NA"])
    (scored,) = remedies("text,score\nAn oak.,1.5\nAn ash.,NA\n", "line 3 has the score NA", "csv")
    assert scored.scores == [1.5]


def test_a_category_only_sorts_questions_with_answers(read):
    rows = [{"question": "Name a tree.", "answer": "An oak.", "category": label} for label in LABELS]
    assert read(lines(*rows)).chats == [ASKED] * 4
    assert read(lines(*rows), flags="--text-column question --label-column category").labels == LABELS


def test_lists_of_one_label(read):
    rows = [{**row, "label": [row["label"]]} for row in ROWS]
    assert texts_and_labels(read(lines(*rows))) == (TEXTS, LABELS)
    with pytest.raises(ValueError, match="multi_label"):
        read(lines(*rows, {"text": "A yew.", "label": ["keep", "fell"]}))


def test_labels_that_were_accepted_or_rejected(remedies):
    decisions = ["accept", "reject", "ignore", "accept"]
    rows = [{**row, "answer": decision} for row, decision in zip(ROWS, decisions, strict=True)]
    accepted, _ = remedies(lines(*rows), "answer would be ignored")
    assert texts_and_labels(accepted) == (TEXTS[::3], LABELS[::3])
    decided, _ = remedies(lines(*({**row, "label": "keep"} for row in rows)), "--label-column answer")
    assert decided.labels == ["accept", "reject", "accept"]


@pytest.mark.parametrize("flags", ["", "--text-column input_ids"])
def test_token_ids_need_a_job_file(read, flags):
    with pytest.raises(ValueError, match=r"already tokenized.* needs a job file"):
        read(lines({"input_ids": [4, 5], "attention_mask": [1, 1], "labels": [-100, 5]}), flags=flags)
