"""Test rows and missing labels are not trained on unnoticed, however the columns were chosen."""

import pyarrow
import pytest

from tests.jobs.conftest import remedies_in
from tests.jobs.data_files import as_parquet, lines
from wavelet._utils.text.warnings import DataWarning
from wavelet.jobs.data import arrow, decoding

pytestmark = pytest.mark.filterwarnings("error", "ignore:.*only (line|row)")

TEXTS = [f"The {tree} has lost its leaves." for tree in ("oak", "elm", "ash", "fir", "yew", "box")]
LABELS = ["keep", "fell"] * 3
CHOICES = [
    "",
    "--text-column text",
    "--text {text} --label {label}",
    "--prompt {text} --answer 'So {label}.'",
    "--text {text} --task lm",
]


def table(**columns):
    columns = {"text": TEXTS, "label": LABELS} | columns
    return lines(*(dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)))


@pytest.mark.parametrize("flags", CHOICES)
@pytest.mark.parametrize(
    ("name", "training", "held_out"),
    [
        ("split", "train", ["test", "dev"]),
        ("Used For", "Training", ["PublicTest", "hold-out"]),
        ("source", "train.csv", ["test.csv"] * 2),
        ("subset", None, ["test"] * 2),
        ("is_valid", False, [True] * 2),
        ("isTrain", 1, [0] * 2),
        ("meta", {"part": "train"}, [{"part": "test"}] * 2),
    ],
)
def test_held_out_rows_stop(read, flags, name, training, held_out):
    content = table(**{name: [training] * 4 + held_out})
    with pytest.raises(ValueError, match="held out for evaluation") as refusal:
        read(content, flags=flags)
    dropped, kept = (read(content, flags=f"{flags} {remedy}") for remedy in remedies_in(refusal))
    assert (dropped.texts, kept.texts) == (TEXTS[:4], TEXTS)


def test_numbered_splits_are_left_to_the_user(read):
    content = table(split=[1, 1, 1, 3, 2, 2])
    with pytest.raises(ValueError, match=r"--drop-rows 'split=\?'"):
        read(content)
    assert read(content, flags="--drop-rows split=2").texts == TEXTS[:4]


@pytest.mark.parametrize(("splits", "flags"), [(["test"] * 3, ""), (["train", "dev", "test"], "--drop-rows split=dev")])
def test_test_rows_that_the_user_has_chosen_warn(read, splits, flags):
    with pytest.warns(DataWarning, match=r"\(test\), and they are trained on"):
        read(table(split=splits * 2), flags=flags)


def test_other_uses_of_those_words_do_not_stop(read):
    assert read(table(label=["train", "test"] * 3)).classes == ["test", "train"]
    assert read(table(server=["dev", "test", "live"] * 2), flags="--text {text}").texts == TEXTS
    assert read(table(split=["test"] * 6), like=read(table())).texts == TEXTS


@pytest.mark.parametrize("marker", ["-", "?", "n/a", "\\N", "Unlabeled", "None", -1, -100])
@pytest.mark.parametrize("label", ["{gold}", "{votes.most}", "'class {gold}'", "{listed}"])
def test_missing_labels_stop(read, marker, label):
    gold = [0, 2, 0, 2, marker, marker]
    content = table(gold=gold, votes=[{"most": value} for value in gold], listed=[[value] for value in gold])
    flags = f"--text {{text}} --label {label}"
    with pytest.raises(ValueError, match=r"line 5 .* has no label") as refusal:
        read(content, flags=flags)
    assert read(content, flags=f"{flags} {remedies_in(refusal)[0]}").texts == TEXTS[:4]


@pytest.mark.parametrize("flags", ["--prompt {text} --answer 'It is {label}.'", "--task regression"])
def test_missing_labels_warn_as_answers_and_scores(read, flags):
    with pytest.warns(DataWarning, match="`--drop-rows label=-1`"):
        read(table(label=[0, 2, -1] * 2), flags=flags)


@pytest.mark.parametrize("classes", [["+", "-", "0"], ["none", "rot", "rust"]])
def test_classes_that_only_resemble_markers(read, classes):
    assert read(table(label=classes * 2)).labels == classes * 2


@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
def test_running_out_of_memory_names_the_file_and_a_remedy(read, monkeypatch, suffix):
    def exhaust(*_):
        raise pyarrow.ArrowMemoryError if suffix == "parquet" else MemoryError

    monkeypatch.setattr(decoding, "decode", exhaust)
    monkeypatch.setattr(arrow, "_cells", exhaust)
    with pytest.raises(ValueError, match=rf"data\.{suffix}: the memory ran out .* Train on a part") as refusal:
        read(as_parquet([{"text": "An oak."}]) if suffix == "parquet" else table(), suffix)
    assert refusal.value.__context__ is None  # which would keep the records alive
