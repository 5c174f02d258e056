"""An offer names a column only where that is certain."""

import pytest

from tests.jobs.conftest import remedies_in
from tests.jobs.data_files import lines, texts_and_labels

TREES = ["oak", "elm", "ash", "fir", "yew", "box"]
TEXTS = [f"The {tree} has lost its leaves." for tree in TREES]
REPLIES = [f"Give the {tree} more water." for tree in TREES]
CLASSES = ["keep", "fell"] * 3


def table(**columns):
    return lines(*(dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)))


@pytest.mark.parametrize(
    "date", ["Tue May 0{} 10:11:12 PDT 2011", "May {}, 2011 at 3:04 PM", "0{}.05.2011", "5/{}/11 10:11"]
)
@pytest.mark.parametrize("days", ["111111", "121212", "123456"])
def test_a_date_is_neither_text_nor_label(remedies, date, days):
    rows = zip(CLASSES, map(date.format, days), TREES, TEXTS, strict=True)
    examples, *_ = remedies("\n".join(map("\t".join, rows)), "add a header", "tsv")
    assert (*texts_and_labels(examples), examples.pairs) == (TEXTS, CLASSES, None)


@pytest.mark.parametrize(
    ("columns", "offers"),
    [
        (
            {"text": TEXTS, "code": REPLIES, "checks": [[f"assert {tree} is wet"] for tree in TREES]},
            ["--prompt '{text}' --answer '{code}'"],
        ),
        ({"code": TEXTS, "remark": REPLIES}, ["--prompt '{?}' --answer '{?}'", "--text '{?}' --task lm"]),
        ({"note": TEXTS, "hint": REPLIES, "solution": REPLIES}, ["--prompt '{?}' --answer '{solution}'"]),
        (
            {"note": TEXTS, "fate": CLASSES, "part": ["train"] * 4 + ["test"] * 2},
            ["--text '{note}' --label '{fate}'", "--text '{note}' --task lm"],
        ),
        (
            {"sentence1": TEXTS, "sentence2": REPLIES, "genre": CLASSES, "gold_label": CLASSES},
            ["--text '{sentence1}' --pair '{sentence2}' --label '{gold_label}'", "--prompt '{?}' --answer '{?}'"],
        ),
        (
            {"question": TEXTS, "title": REPLIES[::-1], "answer": [True, False] * 3, "passage": REPLIES},
            [
                "--text '{question}' --pair '{passage}' --label '{answer}'",
                "--prompt '{?}' --answer '{?}'",
                "--ignore-column passage",
            ],
        ),
    ],
    ids=["code", "direction", "hint", "split", "pair", "true or false"],
)
def test_offers(read, columns, offers):
    with pytest.raises(ValueError, match="`--") as refusal:
        read(table(**columns))
    assert remedies_in(refusal) == offers


@pytest.mark.parametrize("labels", [["7", "2", "0,17", "3", "7", "2,3"], ["rot", "rust", "rot|rust"] * 2])
def test_lists_of_classes_are_named_and_not_offered_as_scores(read, labels):
    content = "\n".join(map("{}\t{}".format, TEXTS, labels, strict=True))
    with pytest.raises(ValueError, match="to classify") as refusal:
        read(content, "tsv")
    with pytest.raises(ValueError, match=r"seems to list several classes.*multi_label"):
        read(content, "tsv", remedies_in(refusal)[0])
    assert "regression" not in str(refusal.value)


@pytest.mark.parametrize("column", ["prompt", "messages"])
@pytest.mark.parametrize("is_message", [False, True])
def test_messages_without_a_reply_are_offered_as_the_prompt(remedies, column, is_message):
    prompts = [[{"role": "user", "content": text}] for text in TEXTS]
    replies = [[{"role": "assistant", "content": reply}] if is_message else reply for reply in REPLIES]
    content = table(**{column: prompts}, details=[{"solution": reply} for reply in replies])
    (examples,) = remedies(content, "to generate answers")
    assert examples.chats == [
        [("user", text, False), ("assistant", reply, True)] for text, reply in zip(TEXTS, REPLIES, strict=True)
    ]


@pytest.mark.parametrize(
    ("roles", "offers"),
    [
        (["system", "human"], ["--prompt '{turns}' --answer '{?}'"]),
        (["human", "gpt"], ["--text '{turns}' --task lm"]),
        (["human", "gpt", "human"], ["--text '{turns}' --task lm", "--prompt '{turns}' --answer '{?}'"]),
    ],
)
def test_the_offers_for_messages_depend_on_who_speaks(read, roles, offers):
    turns = [[{"from": role, "value": text} for role in roles] for text in TEXTS]
    with pytest.raises(ValueError, match="`--") as refusal:
        read(table(turns=turns, remark=REPLIES))
    assert remedies_in(refusal) == offers
