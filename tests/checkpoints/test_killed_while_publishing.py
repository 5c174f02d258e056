"""A process that is killed between any two changes of the folder leaves a whole checkpoint, and the right one."""

import shutil
from pathlib import Path

import pytest

import wavelet

from .folders import fill, names, steps_in


@pytest.fixture
def photographed(tmp_path, monkeypatch):
    """Gives copies of the folder ``run``, as kills would leave it: one before each change that publishing makes."""
    copies = []
    rename, rmtree = Path.rename, shutil.rmtree

    def photograph():
        copies.append(shutil.copytree(tmp_path / "run", tmp_path / f"copy{len(copies)}"))

    def renaming(path, target):
        photograph()
        return rename(path, target)

    def removing(path):
        photograph()
        (path / ".metadata").unlink()
        photograph()  # in the middle
        rmtree(path)

    def during(save):
        with monkeypatch.context() as patch:
            patch.setattr(Path, "rename", renaming)
            patch.setattr(shutil, "rmtree", removing)
            save()
        photograph()
        return copies

    return during


@pytest.mark.parametrize(
    ("there", "begin", "step", "keep"),
    [
        ([5], lambda checkpoints: checkpoints.load(), 5, 1),  # the same step again
        ([5, 10], lambda checkpoints: checkpoints.load(), 15, 1),
        ([5, 10, 20], lambda checkpoints: checkpoints.load(5), 10, 1),  # back in time
        ([5, 10, 20], lambda checkpoints: checkpoints.start_over(), 5, 2),
        ([10, 20], lambda checkpoints: checkpoints.start_over(), 5, 1),
    ],
    ids=["again", "further", "back", "over", "over, before all"],
)
def test_what_a_kill_leaves(there, begin, step, keep, tmp_path, photographed):
    fill(tmp_path / "run", *there)

    def save():
        with wavelet.Checkpoints(tmp_path / "run", keep=keep) as checkpoints:
            begin(checkpoints)
            checkpoints.save(step, number="new")

    found = []
    for copy in photographed(save):
        with wavelet.Checkpoints(copy, keep=1) as checkpoints:
            found.append(checkpoints.load().values["number"])
            checkpoints.save(30, number=30)
        is_back = step == 10 and "new" in found
        assert steps_in(copy) == [f"{name}.abandoned" for name in names(10, 20) if is_back] + names(30)
    num_old = found.index("new")
    assert num_old > 0
    assert found == [max(there)] * num_old + ["new"] * (len(found) - num_old)
