"""What is torn is never loaded."""

import errno
import io
import os
import pickle
import warnings
from pathlib import Path

import pytest
import torch

import wavelet
from wavelet.checkpoints import index

from .folders import fill, names, steps_in


def lose_metadata(path):
    (path / ".metadata").unlink()


def cut_metadata(path):
    os.truncate(path / ".metadata", 100)


def empty_metadata(path):
    os.truncate(path / ".metadata", 0)


def lose_data(path):
    (path / "__0_0.distcp").unlink()


def cut_data(path):
    os.truncate(path / "__0_0.distcp", (path / "__0_0.distcp").stat().st_size - 1)


def empty_data(path):
    os.truncate(path / "__0_0.distcp", 0)


def never_rename(path):
    path.rename(path.with_name(f".{path.name}.partial"))


def become_a_file(path):
    path.rename(path.with_name("elsewhere"))
    path.write_text("")


def lose_all(path):
    lose_metadata(path)
    lose_data(path)


TEARS = [lose_metadata, cut_metadata, empty_metadata, lose_data, cut_data, empty_data, become_a_file, lose_all]


@pytest.mark.parametrize("tear", TEARS, ids=lambda tear: tear.__name__)
def test_a_torn_checkpoint_is_never_loaded(tear, tmp_path):
    fill(tmp_path, 10, 20, 30)
    tear(tmp_path / "step-00000030")
    checkpoints = wavelet.Checkpoints(tmp_path)
    with pytest.warns(UserWarning, match=r"step-00000030 is damaged: it.* Step 20 is used instead"):
        assert checkpoints.latest() == 20
    with pytest.warns(UserWarning, match=r"step-00000030 is damaged: it.* Step 20 is used instead"):
        loaded = checkpoints.load()
    assert (loaded.step, loaded.values["number"]) == (20, 20)
    assert torch.equal(loaded.values["tensor"], torch.full((100,), 20.0))
    with pytest.raises(ValueError, match="step-00000030 is damaged: it"):
        checkpoints.load(30)


@pytest.mark.parametrize("tear", TEARS, ids=lambda tear: tear.__name__)
def test_a_torn_checkpoint_is_not_counted_and_stays_under_another_name(tear, tmp_path):
    fill(tmp_path, 10, 20, 30)
    tear(tmp_path / "step-00000030")
    with wavelet.Checkpoints(tmp_path, keep=2) as checkpoints:
        checkpoints.load(20)
        checkpoints.save(25, number=25)
        checkpoints.save(30, number=30)
    assert steps_in(tmp_path) == [
        *["elsewhere"] * (tear is become_a_file),
        *names(25, 30),
        "step-00000030.unreadable",
    ]


def test_one_that_was_never_renamed_is_swept_away(tmp_path):
    fill(tmp_path, 10, 20)
    never_rename(tmp_path / "step-00000020")
    with wavelet.Checkpoints(tmp_path) as checkpoints:
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            assert checkpoints.load().step == 10
        checkpoints.save(30, number=30)
    assert steps_in(tmp_path) == names(10, 30)


def test_where_none_can_be_read_nothing_begins(tmp_path):
    """They may be mended, and nobody asked for a new run."""
    fill(tmp_path, 10, 20)
    for step in (10, 20):
        cut_data(tmp_path / names(step)[0])
    checkpoints = wavelet.Checkpoints(tmp_path)
    for call in (checkpoints.latest, checkpoints.load):
        with pytest.raises(
            wavelet.CheckpointError,
            match=r"none can be read \(step 10 is damaged: its file .*; step 20 is damaged: its file .* start_over\(\)",
        ):
            call()
    with pytest.raises(ValueError, match="holds checkpoints of another run"):
        checkpoints.save(5, number=5)
    assert steps_in(tmp_path) == names(10, 20)
    checkpoints.start_over()
    checkpoints.save(5, number=5)
    checkpoints.close()
    assert steps_in(tmp_path) == names(5)


def test_contents_that_cannot_be_read(tmp_path):
    """Long enough, and yet not what was written: the one before is taken, and nothing was given to a part before."""
    fill(tmp_path, 10, 20)
    file = tmp_path / "step-00000020" / "__0_0.distcp"
    file.write_bytes(bytes(file.stat().st_size))
    checkpoints = wavelet.Checkpoints(tmp_path)
    with pytest.warns(UserWarning, match=r"step-00000020 cannot be read .* Loading step 10 instead"):
        assert checkpoints.load().values["number"] == 10
    with pytest.raises(wavelet.CheckpointError, match="step-00000020 cannot be read"):
        checkpoints.load(20)
    checkpoints.load(10)
    checkpoints.save(20, number=20)
    checkpoints.close()
    assert steps_in(tmp_path) == [*names(10, 20), "step-00000020.unreadable"]


@pytest.mark.parametrize("name", [".metadata", "__0_0.distcp"])
def test_one_flipped_bit(name, tmp_path):
    """Wherever it is, what is loaded is what was saved."""
    fill(tmp_path, 10, 20)
    file = tmp_path / names(20)[0] / name
    data = file.read_bytes()
    for place in range(0, len(data), len(data) // 60):
        flipped = bytearray(data)
        flipped[place] ^= 1 << place % 8
        file.write_bytes(flipped)
        with pytest.warns(UserWarning, match="step-00000020 (is damaged: it|cannot be read)"):
            loaded = wavelet.Checkpoints(tmp_path).load()
        assert loaded.values["number"] == 10


def test_an_error_of_the_disk(tmp_path, monkeypatch):
    """It may read again tomorrow."""
    fill(tmp_path, 10, 20)
    read = Path.read_bytes

    def failing(path):
        if path.parent.name == names(20)[0]:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read(path)

    monkeypatch.setattr(Path, "read_bytes", failing)
    with pytest.warns(UserWarning, match=r"step-00000020 is damaged: .*Input/output error"):
        assert wavelet.Checkpoints(tmp_path).load().step == 10


def test_a_checkpoint_from_before_there_were_checksums(tmp_path):
    fill(tmp_path, 10)
    index = tmp_path / names(10)[0] / ".metadata"
    metadata = pickle.loads(index.read_bytes())
    del metadata.checksums
    index.write_bytes(pickle.dumps(metadata))
    assert torch.equal(wavelet.Checkpoints(tmp_path).load().values["tensor"], torch.full((100,), 10.0))


class Malicious:
    def __init__(self, file):
        self.file = file

    def __reduce__(self):
        return Path.touch, (self.file,)


def test_an_index_runs_no_code(tmp_path):
    fill(tmp_path / "run", 10)
    (tmp_path / "run" / names(10)[0] / ".metadata").write_bytes(pickle.dumps(Malicious(tmp_path / "touched")))
    with pytest.raises(wavelet.CheckpointError, match=r"asks for pathlib\."):
        wavelet.Checkpoints(tmp_path / "run").latest()
    assert not (tmp_path / "touched").exists()


def test_a_checkpoint_that_was_moved_behind_a_link(tmp_path):
    """It is one like the others; when it goes, what the link leads to stays."""
    fill(tmp_path / "run", 10, 20)
    moved = (tmp_path / "run" / names(10)[0]).rename(tmp_path / "moved")
    (tmp_path / "run" / names(10)[0]).symlink_to(moved)
    with wavelet.Checkpoints(tmp_path / "run", keep=2) as checkpoints:
        assert checkpoints.load(10).step == 10
        checkpoints.load(20)
        checkpoints.save(30, number=30)
    assert steps_in(tmp_path / "run") == names(20, 30)
    assert steps_in(moved) == [".metadata", "__0_0.distcp"]


def test_members_of_an_enum_are_read_as_every_python_writes_them():
    """Some write ``getattr(class, name)``, which would reach anything if it were let through as it is."""

    class Asks:
        def __init__(self, *arguments):
            self.arguments = arguments

        def __reduce__(self):
            return getattr, self.arguments

    def read(value):
        return index._Unpickler(io.BytesIO(pickle.dumps(value))).load()

    kind = index.MemoryFormat
    assert read(Asks(kind, "TORCH_CONTIGUOUS_FORMAT")) is kind.TORCH_CONTIGUOUS_FORMAT
    with pytest.raises(pickle.UnpicklingError, match="which no index has"):
        read(Asks(index.Metadata, "__init__"))
