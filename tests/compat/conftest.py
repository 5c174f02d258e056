"""The recordings of the releases; `record` makes them."""

import tarfile
from pathlib import Path

import pytest

ARCHIVES = Path(__file__).with_name("releases")
RELEASES = {
    "0.1.0.early": "ef82622",
    "0.1.0": "cfec9d5",
    "0.2.0.early": "f827f5d",
    "0.2.0": "78ecc17",
    "0.3.0": "65ef36a",
    "0.4.0": "36e91533",
    "0.5.0": "58ef0df6",
    "0.6.0": "1bd7f626",
    "0.7.0": "873c100b",
    "0.8.0": "8ddacc53",
    "0.9.0": "06d2c246",
}
"""The commit of each version, which names the folder in its archive. Two versions were released twice."""


@pytest.fixture(scope="session")
def recordings(tmp_path_factory):
    folder = tmp_path_factory.mktemp("releases")
    for version, commit in RELEASES.items():
        with tarfile.open(ARCHIVES / f"{version}.tar.xz") as archive:
            archive.extraction_filter = getattr(tarfile, "data_filter", None)
            archive.extractall(folder)
        (folder / commit).rename(folder / version)
    return folder


@pytest.fixture(params=RELEASES)
def release(request, recordings):
    return recordings / request.param
