"""The recordings of the releases; `record` makes them."""

import tarfile
from pathlib import Path

import pytest

ARCHIVES = Path(__file__).with_name("releases")
RELEASES = ["ef82622", "cfec9d5", "f827f5d", "78ecc17", "65ef36a", "36e91533"]


@pytest.fixture(scope="session")
def recordings(tmp_path_factory):
    folder = tmp_path_factory.mktemp("releases")
    for name in RELEASES:
        with tarfile.open(ARCHIVES / f"{name}.tar.xz") as archive:
            archive.extraction_filter = getattr(tarfile, "data_filter", None)
            archive.extractall(folder)
    return folder


@pytest.fixture(params=RELEASES)
def release(request, recordings):
    return recordings / request.param
