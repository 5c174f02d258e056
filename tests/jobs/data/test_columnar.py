"""An unused column of a Parquet or Arrow file neither fails nor fills the size limit, whatever its type."""

from dataclasses import replace
from pathlib import Path

import pyarrow
import pytest
from pyarrow import ipc, parquet

from tests.jobs.conftest import settings_of
from tests.jobs.data.test_saved_reading import FOR_TEXTS, labelled, unlabelled
from tests.jobs.data_files import texts_and_labels
from wavelet import DataWarning
from wavelet.jobs.data import arrow, decoding
from wavelet.jobs.unlabelled import read_unlabelled

pytestmark = [pytest.mark.usefixtures("in_empty_folder"), pytest.mark.filterwarnings("error::wavelet.DataWarning")]

COUNT = 200
TEXTS = [f"Bird {number} sings." for number in range(COUNT)]
LABELS = ["owl", "wren"] * (COUNT // 2)
FAR_FUTURE = pyarrow.array([2**30] * COUNT, pyarrow.date32())
NOT_UTF8 = pyarrow.array([b"owl"] * (COUNT - 1) + [b"\xff"]).view(pyarrow.string())
ODD_COLUMNS = {
    "nanoseconds": pyarrow.array(range(COUNT), pyarrow.timestamp("ns")),
    "far future": FAR_FUTURE,
    "unknown zone": pyarrow.array(range(COUNT), pyarrow.timestamp("ms", "Nowhere/Wood")),
    "not UTF-8": NOT_UTF8,
    "nested": pyarrow.StructArray.from_arrays([pyarrow.ListArray.from_arrays(range(COUNT + 1), FAR_FUTURE)], ["days"]),
    "categories": pyarrow.array(TEXTS).dictionary_encode(),
    "embeddings": [[0.5] * 300] * COUNT,
    "pages": [text * 200 for text in TEXTS],
    "recordings": [{"bytes": bytes(3000), "path": "song.wav"}] * COUNT,
}


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(decoding, "MAX_DATA_BYTES", 12_000)
    monkeypatch.setattr(decoding, "MAX_EXAMPLE_BYTES", 1000)


@pytest.fixture(params=["parquet", "file", "stream"])
def save(request):
    def save(stem="a", **columns):
        table = pyarrow.table({"text": TEXTS, "label": LABELS} | columns)
        if request.param == "parquet":
            parquet.write_table(table, f"{stem}.parquet")
            return f"{stem}.parquet"
        new = ipc.new_file if request.param == "file" else ipc.new_stream
        with new(f"{stem}.arrow", table.schema, options=ipc.IpcWriteOptions(compression="lz4")) as writer:
            writer.write_table(table, max_chunksize=150)
        return f"{stem}.arrow"

    return save


def examples(data, flags=""):
    return settings_of(f"--data {data} {flags}").read_data().examples


@pytest.mark.parametrize("kind", ODD_COLUMNS)
def test_an_unused_column_changes_nothing(save, kind):
    data = save(extra=ODD_COLUMNS[kind])
    for flags in ("--ignore-column extra", "--text {text}"):
        read = examples(data, flags)
        assert (texts_and_labels(read), read.ignored) == ((TEXTS, LABELS), ("extra",))
    assert texts_and_labels(labelled(FOR_TEXTS, data)) == (TEXTS, LABELS)
    for_single_texts = replace(FOR_TEXTS, columns={"text": "text"})  # otherwise a second text gets a warning
    assert [row.text for row in unlabelled(for_single_texts, data).rows] == TEXTS


@pytest.mark.parametrize(("kind", "step"), [(pyarrow.date32(), 1), (pyarrow.timestamp("s"), 86_400)], ids=str)
@pytest.mark.parametrize("first_day", [3_000_000, 2**30], ids=["year 10183", "beyond what pyarrow prints"])
def test_far_dates_are_not_suggested_as_a_second_text(save, kind, step, first_day):
    data = save(extra=pyarrow.array([step * (first_day + day) for day in range(COUNT)], kind))
    assert [row.text for row in unlabelled(FOR_TEXTS, data).rows] == TEXTS


def test_a_date_that_cannot_be_printed_becomes_neither_a_text_nor_an_id(save):
    with pytest.raises(ValueError, match="row 1 has an out-of-range date for 'text'"):
        examples(save(text=FAR_FUTURE), "--text-column text")
    assert {row.ids.get("id") for row in unlabelled(FOR_TEXTS, save(id=FAR_FUTURE)).rows} == {None}


@pytest.mark.parametrize(
    ("times", "cause"),
    [
        (FAR_FUTURE, "an out-of-range date"),
        (FAR_FUTURE.dictionary_encode(), "an out-of-range date"),
        (pyarrow.array([2**62] * COUNT, pyarrow.timestamp("ms")), "an out-of-range date"),
        (pyarrow.array([2**63 - 1] * COUNT, pyarrow.timestamp("us", "UTC")), "an out-of-range date"),
        (ODD_COLUMNS["unknown zone"], "a time in the unknown zone 'Nowhere/Wood'"),
    ],
    ids=["date", "category", "timestamp", "infinity with a zone", "unknown zone"],
)
def test_a_named_id_that_cannot_be_printed_is_refused_for_its_cause(save, times, cause):
    with pytest.raises(ValueError, match=f"row 1 has {cause} for 'until'"):
        read_unlabelled(settings_of(f"--data {save(until=times)}"), FOR_TEXTS, id_column="until")


def test_a_second_text_is_suggested_as_a_pair(save):
    with pytest.warns(DataWarning, match="--pair-column extra"):
        unlabelled(FOR_TEXTS, save(extra=TEXTS))


def test_categories_count_once(save):
    assert examples(save(text=pyarrow.array(TEXTS).dictionary_encode())).texts == TEXTS


def test_an_unused_field_of_a_used_column_changes_nothing(save):
    data = save(post=pyarrow.StructArray.from_arrays([pyarrow.array(TEXTS), FAR_FUTURE], ["body", "day"]))
    assert examples(data, "--text {post.body} --ignore-column text").texts == TEXTS


def test_nanoseconds_need_no_pandas():
    class WithoutPandas:
        type = pyarrow.timestamp("ns")
        cast = pyarrow.scalar(1_700_000_000_123_456_789, type).cast

        def as_py(self):
            raise ValueError("Nanosecond resolution temporal type is not safely convertible to microseconds.")

    assert arrow._converted(WithoutPandas()) == "2023-11-14 22:13:20.123456789"


def test_a_used_cell_that_cannot_be_read_is_named(save):
    with pytest.raises(ValueError, match="row 200 has bytes that are not UTF-8 for 'label'"):
        examples(save(label=NOT_UTF8))


@pytest.mark.parametrize("flags", ["--text {body}", "--text 'So: {body}'", "--text 'So: {body}' --ignore-column body"])
def test_a_named_column_is_read_to_its_end(save, monkeypatch, flags):
    monkeypatch.setattr(decoding, "MAX_DATA_BYTES", 100_000)
    bodies = [text * 20 for text in TEXTS]
    assert [text.removeprefix("So: ") for text in examples(save(body=bodies), flags).texts] == bodies


def test_the_checks_still_see_the_unused_columns(save, monkeypatch):
    monkeypatch.setattr(decoding, "MAX_DATA_BYTES", 100_000)
    parts = ["train"] * (COUNT - 1) + ["test"]
    for column in (parts, [{"part": part, "page": "x" * 300} for part in parts]):
        with pytest.raises(ValueError, match="held out for evaluation"):
            examples(save(origin=column), "--text {text}")
    with pytest.warns(UserWarning, match="does not read page"):
        examples(save(page=ODD_COLUMNS["pages"]))
    assert examples(save(guidelines=["Name the bird. " * 50] * COUNT)).texts == TEXTS


def test_files_share_the_limit(save):
    for stem in "abcd":
        suffix = Path(save(stem)).suffix
    with pytest.raises(ValueError, match=rf"d\{suffix}: it exceeds the limit"):
        examples(f"*{suffix}")
