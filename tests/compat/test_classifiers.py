"""A classifier's run of 0.6.0 resumes on the same examples, with its own pixels and its one learning rate."""

import json
import tarfile
from pathlib import Path

import pytest

from wavelet.jobs.data.image_files import FULL_DECODING
from wavelet.jobs.reading_record import ReadingRecord

from .classifiers import DATA, NUM_STEPS, SAVED_AT, losses_of
from .conftest import ARCHIVES


@pytest.mark.parametrize("kind", DATA)
def test_a_run_that_is_resumed_twice_has_the_losses_of_the_release(kind, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with tarfile.open(ARCHIVES / "0.6.0-classifiers.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall()
    of_release = pytest.approx(json.loads(Path(kind, "losses.json").read_text())[SAVED_AT:], rel=1e-5)

    resume = f"--save {kind}/run --resume auto"
    assert losses_of(kind, SAVED_AT + 1, resume) + losses_of(kind, NUM_STEPS, f"{resume} --output out") == of_release
    assert ReadingRecord.load("out").decoding == (FULL_DECODING if kind == "images" else None)
    assert losses_of(kind, NUM_STEPS)[SAVED_AT:] != of_release  # a new run has other defaults
