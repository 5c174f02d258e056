"""Data files as people save them give the clean file's examples, or an error that names the line."""

from dataclasses import replace

import pytest

from tests.jobs.data_files import texts_and_labels
from wavelet.jobs import FineTuning
from wavelet.jobs.datafile import read_request

pytestmark = pytest.mark.filterwarnings("ignore:.*only line")

CLEAN = 'text,label\n"Café, please",a\n"Say ""no""",b\n'
TEXTS = ["Café, please", 'Say "no"']


@pytest.fixture
def read(tmp_path):
    def read(content, suffix="csv", classes=None, **options):
        path = tmp_path / f"data.{suffix}"
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return read_request([path], replace(FineTuning(**options).request([path]), classes=classes))

    return read


@pytest.mark.parametrize(
    ("content", "suffix"),
    [
        *((CLEAN.encode(encoding), "csv") for encoding in ("utf-8", "utf-8-sig", "utf-16")),
        *((CLEAN.replace("\n", end), "CSV") for end in ("\r\n", "\r", "\n\n,\n", ",,\n")),
        ("Text\nExported today, at noon\n\n" + CLEAN, "csv"),
        ('sep=;\n Category ;TEXT\na;Café, please\nb;Say "no"', "csv"),
        ('text\tlabel\nCafé, please\ta\n"Say ""no"""\tb\n'.encode("utf-16"), "txt"),
        ('{"Text": "Café, please", "label": "a"}\n\n{"label": "b", "text": "Say \\"no\\""}', "jsonl"),
    ],
)
def test_forms_of_one_file(read, content, suffix):
    assert texts_and_labels(read(content, suffix)) == (TEXTS, ["a", "b"])


def test_a_refusal_escapes_the_file_name(read):
    with pytest.raises(ValueError, match=r"data\.\\u202e\.csv: line 2"):
        read(CLEAN.encode("cp1252"), "\u202e.csv")


def test_a_class_with_one_example_is_reported(read):
    with pytest.warns(UserWarning, match="only line 6 has the label '4'"):
        read(CLEAN + "x,a\ny,b\nTotal,4\n")


def test_quotes_and_line_breaks(read):
    assert read('text\tlabel\n"open\ta\nclose"\tb\n', "tsv").texts == ['"open', 'close"']
    assert read('text,label\r\n"two\r\nlines",a\r\n').texts == ["two\nlines"]


def test_only_the_spaces_after_a_closing_quote_are_dropped(read):
    content = 'label,text\na,"He said ""no""  \nand left."  \nb,"  \nso"\nb,"""yes""" \n'
    assert read(content).texts == ['He said "no"  \nand left.', "so", '"yes"']
    with pytest.raises(ValueError, match="line 7 has a misplaced quote"):
        read(content + 'a,"one" two" \n')


def test_a_job_that_a_program_builds_holds_out_all_copies_of_a_text_or_none(tmp_path):
    rows = [f"note {number},{'ab'[number % 2]}" for number in range(60)]
    (path := tmp_path / "notes.csv").write_text("\n".join(["text,label", *rows * 3]))
    data = FineTuning(data=path).read_data()
    held_out, training = ({data.examples.texts[index] for index in part} for part in data.split())
    assert (len(held_out), held_out & training) == (6, set())


def test_choosing_columns(read):
    assert texts_and_labels(read("one, two\n\nthree\n", "txt")) == (["one, two", "three"], None)
    assert texts_and_labels(read(CLEAN, task="lm")) == (TEXTS, None)
    assert texts_and_labels(read("Mail Body,Team\nhi,0\n", text_column="mail body", label_column="team")) == (
        ["hi"],
        ["0"],
    )


@pytest.mark.parametrize(
    ("content", "suffix", "message"),
    [
        (CLEAN + "one, two,a\n", "csv", "line 4 has 3 fields"),
        ("text,label\nalone,\n", "csv", "line 2 has no value for 'label'"),
        (CLEAN + '"open,a\nmore,b\n', "csv", "line 4 has a misplaced quote"),
        (CLEAN + "x,ａ\n", "csv", "line 4 .* one spelling"),
        (CLEAN + "x,c\n", "csv", "line 4 .* not in the training data"),
        (CLEAN.encode() + b"caf\xe9,a\n", "csv", "line 4 is not UTF-8"),
        ("text,label,Label\nx,a,b\n", "csv", "line 1 has two columns"),
        ("text,team\nx,a\n", "csv", "which is the label"),
        ("text,class,intent\nx,a,b\n", "csv", "could be class or intent"),
        ("x,a\n", "csv", "add a header"),
        ("text,label\n", "csv", "no examples"),
        ('{"text": "x"}\n{"text"\n', "jsonl", "line 2 is not JSON"),
        ('{"text": ["x"]}\n', "jsonl", "line 1 has several values"),
        ("PK", "xlsx", "save it as .csv"),
    ],
)
def test_errors_name_the_cause(read, content, suffix, message):
    with pytest.raises(ValueError, match=message):
        read(content, suffix, classes="ab")


def test_a_repeated_column_is_named_as_the_file_spells_it(read):
    with pytest.raises(ValueError, match="two columns named 'Tree Note'"):
        read("text,tree_note,Tree Note\nx,a,b\n", "csv", label_column="tree_note")
