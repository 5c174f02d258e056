"""Folders, patterns, repeated options and saved datasets give all their training examples, and no others."""

import json
from pathlib import Path

import pytest
from pyarrow import ipc

from tests.jobs.conftest import remedies_in, settings_of
from tests.jobs.data_files import as_parquet, as_table, lines, texts_and_labels
from wavelet._utils.text.warnings import DataWarning


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(*names):
    """Each file has one text, which is its name."""
    for path in map(Path, names):
        path.parent.mkdir(parents=True, exist_ok=True)
        row = {"text": path.stem}
        path.write_bytes(as_parquet([row]) if path.suffix == ".parquet" else lines(row).encode())


def save_to_disk(folder, *shards):
    Path(folder).mkdir(parents=True)
    for number, texts in enumerate([*shards, ["cached"]]):
        table = as_table([{"text": text, "label": n % 2} for n, text in enumerate(texts)], label=["poor", "fine"])
        with ipc.new_stream(f"{folder}/{number}.arrow", table.schema) as writer:
            writer.write_table(table)
    files = [{"filename": f"{number}.arrow"} for number in range(len(shards))]
    Path(folder, "state.json").write_text(json.dumps({"_data_files": files}))


def examples(flags):
    settings = settings_of(flags)
    return settings.read(settings.data)


def follow(flags, message):
    with pytest.raises(ValueError, match=message) as refusal:
        examples(flags)
    return [examples(remedy).texts for remedy in remedies_in(refusal)]


@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
@pytest.mark.parametrize("flags", ["--data d", "--data d/*", "--data d/**/*.{0}", "--data d/a.{0} --data d/more"])
def test_several_files(flags, suffix):
    write(f"d/more/b.{suffix}", f"d/a.{suffix}", "d/README.md", "d/.cache/c.jsonl", "d/_SUCCESS")
    assert examples(flags.format(suffix)).texts == ["a", "b"]


def test_a_saved_dataset_has_its_shards_and_class_names():
    save_to_disk("d", ["a", "b"], ["c", "d"])
    assert texts_and_labels(examples("--data d")) == (["a", "b", "c", "d"], ["poor", "fine"] * 2)


@pytest.mark.filterwarnings("ignore:.*only row")
def test_splits_of_a_saved_dataset_are_not_mixed():
    save_to_disk("d/test", ["held", "out"])
    save_to_disk("d/train", ["a", "b"])
    Path("d/dataset_dict.json").write_text('{"splits": ["test", "train"]}')
    assert follow("--data d", "splits test, train") == [["a", "b"]]


@pytest.mark.filterwarnings("ignore:.*unknown format")
@pytest.mark.parametrize("names", [("train-0", "train-1"), ("a", "z")])
def test_files_for_evaluation_are_not_trained_on(names):
    write(*(f"d [1]/{name}.jsonl" for name in (*names, "test-0")), "d [1]/cover.png")
    assert follow("--data 'd [1]'", "seem to be for evaluation") == [list(names), sorted([*names, "test-0"])]
    assert examples("--data 'd [1]' --validation 'd [1]/test-0.jsonl'").texts == list(names)


@pytest.mark.parametrize(
    ("name", "validation"),
    [("{}.jsonl", ["valid"]), ("{}.parquet", ["valid-0", "valid-1"]), ("{0}/{0}.jsonl", ["dev"])],
)
def test_the_offers_for_three_splits_validate_and_never_join_the_test_split(name, validation):
    write(*(f"d/{name.format(split)}" for split in ("train", "test", *validation)))

    def offers(flags):
        with pytest.raises(ValueError, match="seem to be for evaluation") as refusal:
            settings_of(flags).read_data()
        return remedies_in(refusal)[:-1]

    (offer,) = offers("--data d")
    data = settings_of(offer).read_data()
    assert (data.examples.texts, data.validation.texts) == (["train"], validation)

    training = f"--data d/{name.format('train')}"
    held_out = offers(f"{training} --validation d")
    assert [settings_of(f"{training} {flags}").read_data().validation.texts for flags in held_out] == [
        validation,
        ["test"],
    ]
    assert offers(f"--data d {held_out[0]}") == [training]


def test_the_offers_for_a_saved_dataset_name_its_validation_split():
    for split in ("test", "train", "validation"):
        save_to_disk(f"d/{split}", ["a", "b"] * 2)
    Path("d/dataset_dict.json").write_text('{"splits": ["test", "train", "validation"]}')
    for flags, offer in (("--data d", "--data d/train "), ("--data d/train --validation d", "")):
        with pytest.raises(ValueError, match="it has the splits") as refusal:
            settings_of(flags).read_data()
        assert remedies_in(refusal) == [f"{offer}--validation d/validation"]


def test_files_of_other_formats_are_never_passed_over_in_silence():
    write("d/a.jsonl", "d/cover.png")
    with pytest.warns(DataWarning, match="left out 1 of 2 files"):
        assert examples("--data d").texts == ["a"]
    write("e/a.jsonl", "e/b.parquet")
    assert follow("--data e", "several formats") == [["a"], ["b"]]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ('{"text"', "b.jsonl: line 1 is not JSON"),
        ('{"text": ["x"]}', "line 1 of b.jsonl has several values"),
        ('{"id": 1}', "b.jsonl has no column 'text'"),
    ],
)
def test_an_error_names_its_file(content, message):
    write("d/a.jsonl")
    Path("d/b.jsonl").write_text(content)
    with pytest.raises(ValueError, match=message):
        examples("--data d --task lm")


def test_shards_must_agree_on_class_names():
    for file, names in (("a", ["poor", "fine"]), ("b", ["fine", "poor"])):
        Path(f"{file}.parquet").write_bytes(as_parquet([{"text": file, "label": 0}], label=names))
    with pytest.raises(ValueError, match="names its classes differently"):
        examples("--data *.parquet")


def test_a_pattern_without_files():
    with pytest.raises(ValueError, match="no data files"):
        examples("--data *.csv")
