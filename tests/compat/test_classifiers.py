"""A release's run of a classifier resumes with its examples, pixels and learning rates, and its saved model scores."""

import json
import tarfile
from pathlib import Path

import pytest

from wavelet.jobs.data.image_files import FULL_DECODING
from wavelet.jobs.reading_record import READING_FILE, ReadingRecord

from . import regression
from .classifiers import DATA, NUM_STEPS, SAVED_AT, losses_of, results_of
from .conftest import ARCHIVES


@pytest.fixture
def unpack(tmp_path, monkeypatch):
    def unpack_here(version, name="classifiers"):
        with tarfile.open(ARCHIVES / f"{version}-{name}.tar.xz") as archive:
            archive.extraction_filter = getattr(tarfile, "data_filter", None)
            archive.extractall()

    monkeypatch.chdir(tmp_path)
    return unpack_here


@pytest.mark.parametrize("kind", DATA)
@pytest.mark.parametrize("version", ["0.6.0", "0.7.0", "0.8.0", "0.9.0"])
def test_a_run_that_is_resumed_twice_has_the_losses_of_the_release(version, kind, unpack):
    unpack(version)
    of_release = pytest.approx(json.loads(Path(kind, "losses.json").read_text())[SAVED_AT:], rel=1e-5)

    resume = f"--save {kind}/run --resume auto"
    assert losses_of(kind, SAVED_AT + 1, resume) + losses_of(kind, NUM_STEPS, f"{resume} --output out") == of_release
    if version == "0.6.0":
        assert ReadingRecord.load("out").decoding == (FULL_DECODING if kind == "images" else None)
        assert losses_of(kind, NUM_STEPS)[SAVED_AT:] != of_release  # a new run has other defaults


def assert_contains(found, wanted):
    """A later release may add keys, and another processor may round otherwise."""
    if isinstance(wanted, dict):
        for key, value in wanted.items():
            assert_contains(found[key], value)
    elif isinstance(wanted, list):
        for pair in zip(found, wanted, strict=True):
            assert_contains(*pair)
    else:
        assert found == (pytest.approx(wanted, rel=1e-4) if isinstance(wanted, float) else wanted)


@pytest.mark.parametrize("kind", DATA)
@pytest.mark.parametrize(("version", "format_version"), [("0.7.0", 1), ("0.8.0", 2), ("0.9.0", 3)])
def test_a_saved_model_holds_out_scores_and_predicts_as_in_the_release(version, format_version, kind, unpack):
    unpack(version)
    stored = json.loads(Path(kind, "tuned", READING_FILE).read_text())
    assert stored.pop("format_version") == format_version
    assert_contains(ReadingRecord.load(f"{kind}/tuned").as_json(), stored)
    assert_contains(results_of(kind), json.loads(Path(kind, "results.json").read_text()))


@pytest.mark.parametrize(("version", "groups_copies"), [("0.7.0", False), ("0.8.0", True), ("0.9.0", True)])
def test_a_regression_on_copied_rows_keeps_its_split_and_its_targets(version, groups_copies, unpack, capsys):
    unpack(version, "regression")
    kind = regression.KIND
    released_losses, released = (json.loads(Path(kind, f"{name}.json").read_text()) for name in ("losses", "results"))
    of_release = pytest.approx(released_losses[SAVED_AT:], rel=1e-5)
    assert_contains(results_of(kind), released)
    assert ReadingRecord.load(f"{kind}/tuned").groups_copies == groups_copies
    assert ("trained on copies of some held-out examples" in capsys.readouterr().err) != groups_copies

    resume = f"--save {kind}/run --resume auto"
    first_loss = losses_of(kind, SAVED_AT + 1, resume)
    assert first_loss + losses_of(kind, NUM_STEPS, f"{resume} --output {kind}/tuned") == of_release
    assert_contains(results_of(kind), released)
    if version == "0.7.0":
        assert losses_of(kind, NUM_STEPS)[SAVED_AT:] != of_release  # a new run has other rules
