"""Data for a saved model is read by the record of its training, with labels or without."""

import os
import tracemalloc
from pathlib import Path

import pytest
from PIL import Image
from pyarrow import parquet

from tests.jobs.conftest import remedies_in, settings_of
from tests.jobs.data_files import MESSAGES, as_parquet, lines
from tests.jobs.image_data import LABELS, expanded, expected, hub_parquet, labels_by_path, table, write
from wavelet import DataWarning
from wavelet.jobs.data.image_files import ImageDecoding
from wavelet.jobs.labelled import read_labelled
from wavelet.jobs.reading_record import READING_FILE, ReadingRecord
from wavelet.jobs.unlabelled import read_unlabelled

pytestmark = [pytest.mark.usefixtures("in_empty_folder"), pytest.mark.filterwarnings("error::wavelet.DataWarning")]
TEXTS = table("text,label", "Bird {n} sings.,{label}")
PAIRS = table("premise,hypothesis,label,kind", "It sings {n}.,It flies {n}.,{label},owl")
MAILS = table("Title,Body,Kind", "No. {n},It sings.,{label}")
TEMPLATES = "--text '{title}: {body}' --label {kind}"
FOR_TEXTS = ReadingRecord("classification", ["owl", "wren"])
FOR_IMAGES = ReadingRecord("classification", ["owl", "wren"], ImageDecoding())


def trained(data, contents=None, flags=""):
    """Return the record as a later process would load it."""
    write(files={data: contents} if contents else {})
    settings = settings_of(f"--data {data} {flags}")
    record = ReadingRecord.of(settings.read_data(), settings, 64)
    record.save(Path())
    assert ReadingRecord.load(".") == record
    return ReadingRecord.load(".")


def labelled(record, data, contents=None, flags=""):
    write(files={data: contents} if contents else {})
    return read_labelled(settings_of(f"--data {data} {flags}"), record)


def unlabelled(record, data, contents=None, flags=""):
    write(files={data: contents} if contents else {})
    return read_unlabelled(settings_of(f"--data {data} {flags}"), record)


@pytest.mark.parametrize(
    ("name", "contents", "flags"),
    [
        ("a.csv", TEXTS, ""),
        ("a.csv", TEXTS + "It hides.,-1\n", "--drop-rows label=-1"),
        ("a.csv", PAIRS, ""),
        ("a.csv", MAILS, TEMPLATES),
        ("a.csv", table("text,score", "Bird {n},{n}.5"), ""),
        ("a.csv", table("question,answer", "What is {n}?,A bird {n}."), "--system 'Be brief.'"),
        ("a.jsonl", lines({"messages": MESSAGES}), ""),
        ("a.json", lines({"rows": [{"text": "It sings.", "label": label} for label in LABELS]}), "--rows-in rows"),
        ("a.txt", "It sings.\nIt flies.\n", ""),
        ("a.parquet", hub_parquet(), "--image {image}"),
    ],
    ids=range(10),
)
def test_the_training_data_is_read_again_without_options(name, contents, flags):
    record = trained(name, contents, flags)
    assert record.is_training_data(labelled(record, name))


@pytest.mark.parametrize(("contents", "message"), [("[", "restore it"), ('{"format_version": 99}', "upgrade Wavelet")])
def test_a_record_that_cannot_be_read(contents, message):
    assert ReadingRecord.load(".") is None
    write(files={READING_FILE: contents})
    with pytest.raises(ValueError, match=message):
        ReadingRecord.load(".")


@pytest.mark.parametrize("size", [40, 20_000])
def test_changed_training_data_is_recognized_and_other_data_is_not(size):
    def texts(numbers):
        return "text,label\n" + "".join(f"Bird {number} sings.,{LABELS[number % 6]}\n" for number in numbers)

    record = trained("a.csv", texts(range(size)))
    assert record.overlaps(labelled(record, "b.csv", texts(range(size + 5, size // 2, -1))))
    for start in range(0, 36, 6):
        assert record.overlaps(labelled(record, "b.csv", texts(range(start, start + 12))))
    assert not record.overlaps(labelled(record, "b.csv", texts(range(size - 1, 2 * size))))


def test_data_with_none_of_the_classes_is_told_the_classes():
    with pytest.raises(ValueError, match="such as 'owl', 'wren'"):
        labelled(FOR_TEXTS, "a.csv", "text,label\nIt barks.,fox\n")


def test_a_column_of_texts_without_a_header_is_offered_its_number():
    with pytest.raises(ValueError, match=r"such as \{1\}"):
        unlabelled(FOR_TEXTS, "a.csv", "where is my card\nwhat rate\n")
    assert unlabelled(FOR_TEXTS, "a.csv", flags="--text {1}").rows[0].text == "where is my card"


def without_header(row):
    return "".join(f"{line}\n" for line in expanded(row))


@pytest.mark.parametrize("flags", ["--text {1} --label {2}", "--text-column 1 --label-column 2"])
@pytest.mark.parametrize("first", ["{n}", "q-{n}", "2024-01-1{n}", "{label}"])
@pytest.mark.parametrize("read", [labelled, unlabelled])
def test_a_recorded_number_is_not_trusted_in_a_table_whose_texts_are_elsewhere(flags, first, read):
    record = trained("a.csv", without_header("Bird {n} sings.,{label}"), flags)
    with pytest.raises(ValueError, match="trained on column 1, which has no texts") as refusal:
        read(record, "b.csv", without_header(first + ",{label},Bird {n} flies."))
    remedied = read(record, "b.csv", flags=remedies_in(refusal)[0])
    texts = remedied.texts if read is labelled else [row.text for row in remedied.rows]
    assert texts == expanded("Bird {n} flies.")


@pytest.mark.parametrize(
    "row", ["Bird {n} sings.,{label},I saw it {n} times.", "Bird {n},{label},I saw it.", "b{n},{label}"]
)
def test_a_recorded_number_holds_in_a_table_like_that_of_the_training(row):
    record = trained("a.csv", without_header(row), "--text {1} --label {2}")
    assert labelled(record, "a.csv").texts == expanded(row.split(",")[0])
    assert [row.text for row in unlabelled(record, "a.csv").rows] == expanded(row.split(",")[0])


def test_an_option_overrides_only_its_own_role():
    record = trained("a.csv", PAIRS, "--ignore-column kind")
    examples = labelled(record, "a.csv", flags="--label {kind}")
    assert (examples.pairs, examples.labels) == (expanded("It flies {n}."), ["owl"] * 6)
    assert not record.is_training_data(examples)
    with pytest.raises(ValueError, match="training data is for classification of text pairs"):
        labelled(record, "b.csv", TEXTS)


def test_a_condition_of_the_training_does_not_empty_a_test_file():
    record = trained("a.csv", table("text,label,split", "A,{label},train", "B,{label},test"), "--drop-rows split=test")
    assert labelled(record, "b.csv", "text,label,split\nC,owl,test\n").texts == ["C"]
    assert labelled(record, "a.csv", flags="--drop-rows split=train").texts == ["B"] * 6
    assert len(unlabelled(record, "a.csv").rows) == 12


def test_the_offer_for_an_unknown_class_adds_to_the_recorded_conditions():
    record = trained("a.csv", TEXTS + "It hides.,-1\n", "--drop-rows label=-1")
    with pytest.raises(ValueError, match="'fox', which is not in") as refusal:
        labelled(record, "b.csv", TEXTS + "It hides.,-1\nIt barks.,fox\n")
    assert labelled(record, "b.csv", flags=remedies_in(refusal)[0]).labels == LABELS


def test_class_numbers_get_the_names_of_the_training_data_or_else_of_the_model():
    rows = [{"text": "It sings.", "label": number % 2} for number in range(4)]
    record = trained("a.parquet", as_parquet(rows, label=["wren", "owl"]))
    assert labelled(record, "b.csv", "text,label\nIt hoots.,1\n").labels == ["owl"]
    assert labelled(FOR_TEXTS, "b.csv").labels == ["wren"]


def test_a_folder_gives_its_validation_split():
    for split in "train", "val", "test":
        files = {
            f"texts/{split}.csv": f"text,label\n{split},owl\n",
            f"listed/{split}/metadata.csv": table("file_name,label", "{n}.png,{label}"),
        }
        write([f"d/{split}/{{label}}/{{n}}.png", f"listed/{split}/{{n}}.png"], files)
    assert labelled(FOR_TEXTS, "texts").texts == ["val"]
    assert labels_by_path(labelled(FOR_IMAGES, "d")) == expected("d/val/{label}/{n}.png")
    assert labels_by_path(labelled(FOR_IMAGES, "listed")) == expected("listed/val/{n}.png")


def test_deep_images_keep_the_scale_of_the_training():
    write(["d/{label}/{n}.png", "new/owl/0.png"])
    Image.new("I;16", (2, 2), 4000).save("d/owl/0.png")
    Image.new("I;16", (2, 2), 1000).save("new/owl/0.png")
    record = trained("d")
    assert labelled(record, "new").decoding.white_level == 4095
    data = unlabelled(record, "new")
    assert data.open_image(data.rows[0]).getpixel((0, 0))[0] == 1000 * 255 // 4095


def test_inputs_follow_the_templates_and_columns_of_the_training():
    record = trained("a.csv", MAILS, TEMPLATES)
    rows = unlabelled(record, "b.csv", "id,body,title\n07,b,a\n03,d,c\n").rows
    assert [(row.name, row.ids["id"], row.text) for row in rows] == [
        ("line 2 of b.csv", "07", "a: b"),
        ("line 3 of b.csv", "03", "c: d"),
    ]
    assert [row.text for row in unlabelled(record, "b.txt", "One, two\nThree\n").rows] == ["One, two", "Three"]
    (row,) = unlabelled(trained("a.csv", PAIRS), "b.parquet", as_parquet([{"hypothesis": "b", "premise": "a"}])).rows
    assert (row.text, row.pair) == ("a", "b")


def test_files_stay_whole_if_they_were_in_the_training():
    write(files={"d/{label}/{n}.txt": "It sings.", "new/a.txt": "It sings.\nIt flies.\n"})
    (row,) = unlabelled(trained("d", flags="--task classification"), "new").rows
    assert row.text == "It sings.\nIt flies."


@pytest.mark.parametrize(
    ("name", "contents"),
    [
        ("a.txt", "a\n\nb\n\n"),
        ("a.csv", 'text\na\n""\nb\n'),
        ("a.csv", "text,label\na,\n,\n\nb,\n"),
        ("a.jsonl", lines({"text": "a"}, {}, {"text": "b"})),
    ],
)
def test_an_empty_row_keeps_its_place(name, contents):
    with pytest.warns(DataWarning, match="1 of 3 rows have an empty text"):
        assert [row.text for row in unlabelled(FOR_TEXTS, name, contents).rows] == ["a", "", "b"]


@pytest.mark.parametrize("contents", [table("tweet", "Bird {n} sings."), table("", "{n},Bird {n} sings.")])
def test_the_offer_for_unknown_columns_needs_no_label(contents):
    record = trained("a.csv", MAILS, TEMPLATES)
    with pytest.raises(ValueError, match="`--text") as refusal:
        unlabelled(record, "b.csv", contents)
    (offer,) = remedies_in(refusal)
    assert [row.text for row in unlabelled(record, "b.csv", flags=offer).rows] == expanded("Bird {n} sings.")


@pytest.mark.parametrize(
    ("data", "numbers"), [("d", "012345"), ("d/*/[24].png", "24"), ("d/x/3.png", "3"), ("a.csv", "50"), ("a.txt", "41")]
)
def test_images_come_in_order_and_are_opened_only_on_request(data, numbers):
    write(files={"d/x/{n}.png": "damaged", "a.csv": "file\nd/x/5.png\nd/x/0.png\n", "a.txt": "d/x/4.png\nd/x/1.png\n"})
    inputs = unlabelled(FOR_IMAGES, data)
    assert [Path(row.name) for row in inputs.rows] == [Path(f"d/x/{number}.png") for number in numbers]
    with pytest.raises(ValueError, match=rf"{numbers[0]}\.png: it is damaged"):
        inputs.open_image(inputs.rows[0])
    with pytest.raises(ValueError, match="images cannot be used"):
        inputs.check_images()


def test_the_template_of_the_training_does_not_silently_give_training_images():
    write(["train/{n}.png", "test/{n}.png"])
    record = trained("train.csv", table("id,label", "{n},{label}"), "--image train/{id}.png")
    with pytest.raises(ValueError, match="test has files of the same names") as refusal:
        unlabelled(record, "sample_submission.csv", table("id", "{n}"))
    for_test, for_training = remedies_in(refusal)
    assert unlabelled(record, "sample_submission.csv", flags=for_training).rows[0].image == Path("train/0.png")
    rows = unlabelled(record, "sample_submission.csv", flags=for_test).rows
    assert [(row.ids["id"], row.image) for row in rows] == [
        (str(number), Path(f"test/{number}.png")) for number in range(6)
    ]

    with pytest.raises(ValueError, match="test has files of the same names"):
        labelled(record, "solution.csv", table("id,label", "{n},{label}"))
    assert labelled(record, "solution.csv", flags=for_test).images[0] == Path("test/0.png")
    with pytest.warns(DataWarning, match="If those are meant"):
        assert labelled(record, "solution.csv", flags=for_training).images[0] == Path("train/0.png")


def test_the_images_of_a_parquet_file_are_not_held_in_memory():
    images = [os.urandom(20_000) for _ in range(1000)]
    write(files={"a.parquet": as_parquet([{"image": {"bytes": image, "path": "a.png"}} for image in images])})
    parquet.write_table(parquet.read_table("a.parquet"), "a.parquet", row_group_size=100)  # as the Hub stores images
    tracemalloc.start()
    try:
        rows = unlabelled(FOR_IMAGES, "a.parquet").rows
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < sum(map(len, images)) / 2
    assert [row.image.read_bytes() for row in rows] == images


def test_recorded_paragraphs_divide_text_files_and_leave_tables_alone():
    record = ReadingRecord("classification", ["owl", "wren"], options={"paragraphs": True})
    write(files={"play.txt": "An owl\nsings.\n\nA wren\nflies.\n", "a.csv": "text\nAn owl\nA wren\n"})
    assert len(read_unlabelled(settings_of("--data play.txt"), record).rows) == 2
    assert len(read_unlabelled(settings_of("--data a.csv"), record).rows) == 2
