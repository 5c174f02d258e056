"""Which checkpoints stay in the folder, and whose they are."""

import pytest

import wavelet
from wavelet.checkpoints import folder as folders

from .folders import fill, names, steps_in


@pytest.mark.parametrize("keep", [1, 2, 3])
def test_the_last_ones_stay(keep, tmp_path):
    fill(tmp_path, 2, 4, 6, 8, 100_000_000, keep=keep)
    assert steps_in(tmp_path) == sorted(names(4, 6, 8, 100_000_000)[-keep:])
    assert wavelet.Checkpoints(tmp_path).latest() == 100_000_000


def test_only_one_copy_is_held(slow_writing, tmp_path, monkeypatch):
    """A save that comes while the one before is being written waits before it copies."""
    from wavelet.checkpoints import checkpoints as module

    events = []
    contents, publish = module.Contents, folders.Folder.publish

    def copying(*arguments, **named):
        events.append("copied")
        return contents(*arguments, **named)

    def published(*arguments):
        publish(*arguments)
        events.append("published")

    monkeypatch.setattr(module, "Contents", copying)
    monkeypatch.setattr(folders.Folder, "publish", published)
    fill(tmp_path, 1, 2, 3)
    assert events == ["copied", "published"] * 3


@pytest.mark.parametrize("step", [10, 15, 20, 40])
def test_a_run_that_goes_back_keeps_the_later_ones(step, tmp_path):
    folder = tmp_path / "run"
    fill(folder, 10, 20, 30)
    with wavelet.Checkpoints(folder, keep=1) as checkpoints:
        checkpoints.load(10)
        assert steps_in(folder) == names(10, 20, 30)
        with pytest.warns(UserWarning, match=r"later checkpoints \(20, 30\) are kept as .*step-\*\.abandoned"):
            checkpoints.save(step, number="new")
        assert (checkpoints.latest(), checkpoints.load().values["number"]) == (step, "new")
        checkpoints.save(50, number=50)
    assert steps_in(folder) == ["step-00000020.abandoned", "step-00000030.abandoned", *names(50)]
    (tmp_path / "other").mkdir()
    (folder / "step-00000020.abandoned").rename(tmp_path / "other/step-00000020")
    assert wavelet.Checkpoints(tmp_path / "other").load().values["number"] == 20


def test_going_back_twice_keeps_both_runs(tmp_path):
    fill(tmp_path, 10, 20)
    for _ in range(2):
        with wavelet.Checkpoints(tmp_path) as checkpoints, pytest.warns(UserWarning, match="has gone back"):
            checkpoints.load(10)
            checkpoints.save(20, number="new")
    assert steps_in(tmp_path) == [*names(10, 20), "step-00000020.abandoned", "step-00000020.abandoned1"]


def test_another_run_is_not_overwritten_by_mistake(tmp_path):
    fill(tmp_path, 10, 20)
    checkpoints = wavelet.Checkpoints(tmp_path)
    with pytest.raises(ValueError, match=r"holds checkpoints of another run \(the newest of step 20\)"):
        checkpoints.save(30, number=30)
    checkpoints.start_over()
    checkpoints.save(5, number=5)
    checkpoints.close()
    assert steps_in(tmp_path) == names(5)


def test_the_same_step_may_be_saved_again(tmp_path):
    with wavelet.Checkpoints(tmp_path) as checkpoints:
        checkpoints.save(5, number=1)
        checkpoints.save(5, number=2)
        assert checkpoints.load(5).values["number"] == 2
        with pytest.raises(ValueError, match="step=4 comes after step 5"):
            checkpoints.save(4, number=3)
    assert steps_in(tmp_path) == names(5)
