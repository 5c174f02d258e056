"""An unused column may be deep or wide, and ten times the rows, keys or messages take at most twelve times the work."""

import cProfile
import json
import pstats
from contextlib import suppress

import pytest

from tests.jobs.data.test_saved_reading import FOR_TEXTS, labelled, trained, unlabelled
from tests.jobs.data_files import ASKED, MESSAGES, as_parquet, lines

pytestmark = [pytest.mark.usefixtures("in_empty_folder"), pytest.mark.filterwarnings("ignore::wavelet.DataWarning")]
DEEP = {"objects": '{"k": ' * 1500 + "1" + "}" * 1500, "lists": "[" * 1500 + '"a note"' + "]" * 1500}


def bird(number):
    return {"text": f"Bird {number} sings.", "label": ("owl", "wren")[number % 2]}


@pytest.mark.parametrize("deep", DEEP)
@pytest.mark.parametrize("column", ["meta", "evidence"])
@pytest.mark.parametrize("name", ["a.jsonl", "a.json"])
def test_all_commands_read_past_a_deep_column(read, name, column, deep):
    rows = [bird(number) | {column: "DEEP"} for number in range(4)]
    content = (lines(*rows) if name == "a.jsonl" else json.dumps(rows)).replace('"DEEP"', DEEP[deep])
    texts = [row["text"] for row in rows]
    assert read(content, name[2:]).texts == labelled(FOR_TEXTS, name, content).texts == texts
    assert [row.text for row in unlabelled(FOR_TEXTS, name).rows] == texts


@pytest.mark.parametrize("deep", DEEP)
def test_a_deep_field_of_a_message_in_a_cell(read, deep):
    cell = json.dumps([message | {"meta": "DEEP"} for message in MESSAGES]).replace('"DEEP"', DEEP[deep])
    assert read(lines({"messages": cell})).chats == [ASKED]


def test_rows_are_offered_beside_a_deep_field(remedies):
    content = json.dumps({"rows": [bird(number) for number in range(40)], "about": "DEEP"})
    (examples,) = remedies(content.replace('"DEEP"', DEEP["objects"]), "--rows-in rows", "json")
    assert len(examples.texts) == 40


@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
def test_test_rows_are_found_among_fields_that_are_keyed_by_ids(remedies, suffix):
    rows = [bird(n) | {"meta": {str(n): [3], **({"subset": "test"} if n > 3 else {})}} for n in range(6)]
    dropped, kept = remedies(lines(*rows) if suffix == "jsonl" else as_parquet(rows[::-1]), "held out", suffix)
    assert (sorted(dropped.texts), len(kept.texts)) == ([row["text"] for row in rows[:4]], 6)


SHAPES = {
    "fields keyed by ids": lambda size: [bird(n) | {"evidence": {str(n): [3]}} for n in range(size)],
    "columns keyed by ids": lambda size: [bird(n) | {f"note {n}": "sings", f"{n}_id": n} for n in range(size)],
    "columns of images": lambda size: [{"messages": MESSAGES, str(n): "owl.png"} for n in range(size)],
    "no usual names": lambda size: [{"body": f"Bird {n} sings.", str(n): [1, 2]} for n in range(size)],
    "many fields": lambda size: [bird(n) | {"votes": dict.fromkeys(map(str, range(size)), n)} for n in range(4)],
    "many columns": lambda size: [bird(n) | dict.fromkeys(map(str, range(size)), n) for n in range(4)],
    "many messages": lambda size: [{"messages": MESSAGES * size}] * 2,
}
COMMANDS = {
    "train": trained,
    "evaluate": lambda *file: labelled(FOR_TEXTS, *file),
    "predict": lambda *file: unlabelled(FOR_TEXTS, *file),
}


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("shape", SHAPES)
def test_reading_or_refusing_takes_linear_work(shape, command):
    def num_calls(size):
        content = lines(*SHAPES[shape](size))
        with cProfile.Profile() as profile, suppress(ValueError):
            COMMANDS[command]("a.jsonl", content)
        return pstats.Stats(profile).total_calls

    num_calls(30)  # for the imports and caches
    assert num_calls(300) <= 12 * num_calls(30)
