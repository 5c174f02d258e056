"""Headers, lists of labels, omitted photos and the size limits: each is read rightly, or stops with its cause."""

import datetime
import decimal
import gzip
import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.jobs.conftest import remedies_in, settings_of
from tests.jobs.data_files import as_parquet, lines, texts_and_labels
from tests.jobs.image_data import read_for_images, table, write
from wavelet import DataWarning
from wavelet.jobs.data import decoding
from wavelet.jobs.labelled import read_labelled
from wavelet.jobs.unlabelled import read_unlabelled

from .test_saved_reading import FOR_IMAGES, FOR_TEXTS

pytestmark = [pytest.mark.usefixtures("in_empty_folder"), pytest.mark.filterwarnings("error::wavelet.DataWarning")]
TEXTS = [f"The box number {number} came late" for number in range(12)]
LABELS = ["fine", "spam"] * 6
BODY = "".join(map("{}\t{}\n".format, TEXTS, LABELS, strict=True))


@pytest.mark.parametrize("header", ["comments\tspam", "Mail body\tVerdict", "What did the customer tell us?\tKind"])
@pytest.mark.parametrize("flags", ["", "--text {1} --label {2}", "--text-column 1 --label-column 2"])
def test_a_header_never_becomes_an_example(remedies, header, flags):
    named, *_ = remedies(f"{header}\n{BODY}", "seems to be a header" if flags else "fields", "tsv", flags)
    assert texts_and_labels(named) == (TEXTS, LABELS)


@pytest.mark.parametrize("first", [TEXTS[0], "Thanks!"])
def test_a_first_example_stays(remedies, first):
    numbered, *_ = remedies(f"{first}\tspam\n{BODY}", "the columns' numbers", "tsv")
    assert texts_and_labels(numbered) == ([first, *TEXTS], ["spam", *LABELS])


@pytest.mark.parametrize("delimiter", ",;")
def test_a_heading_may_have_two_lines(read, remedies, delimiter):
    content = '"Mail\nbody"\tVerdict\n'.replace("\t", delimiter) + BODY.replace("\t", delimiter)
    named, *_ = remedies(content, "not recognized", "csv")
    assert texts_and_labels(named) == (TEXTS, LABELS)
    assert read(content, "csv", "--text-column mail_body --label-column verdict").texts == TEXTS


@pytest.mark.skipif(not hasattr(os, "mkfifo"), reason="needs pipes")
def test_a_pipe_has_the_size_limit(monkeypatch):
    monkeypatch.setattr(decoding, "MAX_DATA_BYTES", 100)
    os.mkfifo("pipe.txt")
    with ThreadPoolExecutor() as writer:
        writer.submit(Path("pipe.txt").write_text, BODY)
        with pytest.raises(ValueError, match="exceeds the limit"):
            decoding.read_text(Path("pipe.txt"), None)


def test_neither_a_title_nor_a_remark_makes_a_header(read):
    with pytest.warns(DataWarning, match="left out 1 of 13 rows"):
        assert read(f"Report\t\n{BODY}", "tsv", "--text {1} --label {2}").texts == TEXTS
    remarked = BODY.replace("\n", "\t\n").replace("\t\n", "\tchecked\n", 1)
    assert read(remarked, "tsv", "--text {1} --label {2}").texts == TEXTS


@pytest.mark.parametrize(
    "labels",
    [
        [json.dumps({"choices": ["a"]}), json.dumps({"choices": ["a", "b"]})],
        ["['a']", "['a' 'b']"],
        ["[0 1]", "[1 0]"],
        ["('a',)", "('a', 'b')"],
        ["{a}", "{a,b}"],
        ["a", 'c("a", "b")'],
        ["a", "b", "a#b"],
        ["a", "b", "a\nb"],
        ["a,b", "b,c", "a,c"],
        ["haze primary", "clear primary water", "clear primary", "primary", "haze", "clear", "water"],
        ["0 1", "0", "1", "2", "0 2", "1 2"],
        ["a/b", "a", "b", "c", "b/c", "a/b/c"],
    ],
)
def test_a_cell_that_lists_labels_stops(read, labels):
    with pytest.raises(ValueError, match=r"seems to list several classes.*`--task classification`"):
        read(lines(*({"text": "A box", "label": label} for label in labels * 2)))


@pytest.mark.parametrize(
    "labels",
    [
        ["C#", "C", "F#"],
        ["A", "B", "A+B"],
        ["email", "phone", "email/phone"],
        ["light blue", "light", "blue", "dark blue", "dark"],
        ["Paris, France", "Paris, Texas", "Lyon, France"],
        ["(a)", "(b)"],
        ["very good", "good", "bad", "very bad"],
        ["tiger", "cat", "tiger cat", "sea lion"],
    ],
)
def test_names_with_separators_stay_classes(read, labels):
    assert read(lines(*({"text": "A box", "label": label} for label in labels * 2))).labels == labels * 2


def test_an_empty_list_is_no_class_and_a_list_in_json_has_an_option(remedies):
    with pytest.warns(DataWarning, match="It is taken as a class"):
        dropped, _ = remedies("text,label\n" + "A box,['a']\nA bag,[]\n" * 2, "has no label", "csv")
    assert dropped.texts == ["A box"] * 2
    (firsts,) = remedies(lines(*[{"text": "A box", "label": ["a", "b"]}] * 2), "holds a list of labels")
    assert firsts.labels == ["a", "a"]


@pytest.mark.parametrize("form", ["{}e-05", "{}.30E-05", "1{}.5e-07", "{}e-100", "-{}00E3"])
def test_small_scores_are_no_ids(read, form):
    scores = [form.format(number) for number in (1, 2, 5)]
    examples = read("text,score\n" + "".join(f"A box,{score}\n" for score in scores), "csv")
    assert examples.scores == list(map(float, scores))


def test_only_a_used_column_must_have_a_name_of_its_own(read):
    assert read("id,text,id,label\n1,A box,7,a\n2,A bag,8,a\n", "csv").texts == ["A box", "A bag"]
    with pytest.raises(ValueError, match="two columns named 'text'"):
        read("text,text,label\nA box,A bag,a\n", "csv")


def test_the_index_of_pandas_can_be_the_id():
    write(files={"a.csv": ",text\n5,A box\n9,A bag\n"})
    rows = read_unlabelled(settings_of("--data a.csv"), FOR_TEXTS, "Unnamed: 0").rows
    assert [row.ids for row in rows] == [{"Unnamed: 0": "5"}, {"Unnamed: 0": "9"}]


def test_labels_in_two_letter_cases_are_one_class(read):
    content = lines(*({"text": "A box", "label": label} for label in ["Good", "good", "good", "BAD", "BAD"]))
    with pytest.warns(DataWarning, match="line 1 has 'Good' for 'good'"):
        assert read(content).labels == ["good"] * 3 + ["BAD"] * 2
    numbered = [{"text": "A letter", "label": number % 2} for number in range(4)]
    assert read(as_parquet(numbered, label=["a", "A"]), "parquet").labels == ["a", "A"] * 2


@pytest.mark.parametrize("folder", ["{label}/", "images/", ""])
def test_photos_that_a_table_omits_stop_training_and_evaluation(folder):
    write(
        [f"d/{folder}{{n}}.png", f"d/{folder}more{{n}}.png"],
        {"d/a.csv": table("file,label", folder + "{n}.png,{label}")},
    )
    with pytest.raises(ValueError, match="omits 6 of its 12 images") as refusal:
        read_for_images("--data d")
    counts = [len(read_for_images(offer).examples.texts) for offer in remedies_in(refusal)]
    assert counts == ([6, 12] if "label" in folder else [6])
    with pytest.raises(ValueError, match="omits 6 of its 12 images"):
        read_labelled(settings_of("--data d"), FOR_IMAGES)


def test_test_images_dropped_rows_and_a_logo_are_not_omitted():
    listing = table("file,label,ok", "train/{n}.png,{label},yes", "train/bad{n}.png,{label},no")
    write(["d/train/{n}.png", "d/train/bad{n}.png", "d/test/{n}.png", "d/logo.png"], {"d/a.csv": listing})
    assert len(read_for_images("--data d --drop-rows ok=no").examples.texts) == 6


@pytest.mark.parametrize("folders", [("d", "d"), ("d/owl", "d/wren")])
def test_compressed_files_share_the_size_limit(folders, monkeypatch):
    monkeypatch.setattr(decoding, "MAX_DATA_BYTES", 1000)
    content = gzip.compress(b"An owl sings.\n" * 40)
    write(files={f"{folder}/{name}.txt.gz": content for folder, name in zip(folders, "ab", strict=True)})
    assert len(settings_of(f"--data {folders[0]}/a.txt.gz").read_data().examples.texts) == 40
    with pytest.raises(ValueError, match=r"exceeds the limit .* at b\.txt\.gz"):
        settings_of("--data d --task classification").read_data()
    with pytest.raises(ValueError, match=r"exceeds the limit .* at b\.txt\.gz"):
        read_unlabelled(settings_of("--data d"), FOR_TEXTS)


def test_files_of_several_formats_share_the_size_limit(monkeypatch):
    monkeypatch.setattr(decoding, "MAX_DATA_BYTES", 1000)
    rows = [{"text": f"{number} {'owl ' * 50}"} for number in range(3)]
    write(files={"a.jsonl": lines(*rows), "b.parquet": as_parquet(rows)})
    both = settings_of("--data a.jsonl --data b.parquet")
    for read in (both.read_data, lambda: read_unlabelled(both, FOR_TEXTS)):
        with pytest.raises(ValueError, match="exceeds the limit"):
            read()


@pytest.mark.parametrize("cell", ["late box\n" * 12, "поздно\n" * 8])
def test_a_cell_of_many_lines_counts_only_if_it_is_used(read, cell, monkeypatch):
    monkeypatch.setattr(decoding, "MAX_EXAMPLE_BYTES", 100)
    content = "text,log\n" + f'A box,"{cell}"\n' * 2
    assert read(content, "csv", "--text {text} --task lm").texts == ["A box"] * 2
    with pytest.raises(ValueError, match="line 2 is longer than the limit"):
        read(content, "csv", "--text {log} --task lm")


@pytest.mark.parametrize(
    "make",
    [
        lambda day: datetime.date(2024, 1, day),
        lambda day: datetime.datetime(2024, 1, day, 8),
        datetime.time,
        datetime.timedelta,
        decimal.Decimal,
        bytes,
    ],
)
def test_an_unused_column_of_another_type_stops_nothing(read, make):
    rows = [{"text": TEXTS[n], "label": LABELS[n], "received": make(n + 1)} for n in range(12)]
    assert texts_and_labels(read(as_parquet(rows), "parquet")) == (TEXTS, LABELS)
