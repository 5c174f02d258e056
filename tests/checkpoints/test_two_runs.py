"""Two runs in one folder: the second is refused, and removes nothing."""

import errno
import os
import socket
import subprocess
from unittest import mock

import pytest

import wavelet
from tests.support.processes import Process
from wavelet.checkpoints import folder as folders

from .folders import fill, names, steps_in


def save_and_stay(folder):
    """Have a checkpoint, and a child that outlives this process, as a loader's worker may."""
    with wavelet.Checkpoints(folder) as checkpoints:
        checkpoints.save(10, number=10)
        checkpoints.wait()
        if os.fork() == 0:
            print("ready", flush=True)
        os.read(0, 1)  # until the test closes it
        os._exit(0)


@pytest.fixture
def other(tmp_path):
    """Another process that saves in ``run``, until it is killed."""
    process = Process(save_and_stay, tmp_path / "run", stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    with process.stdin, process.stdout:
        try:
            assert process.stdout.readline() == "ready\n"
            yield process
        finally:
            process.kill()
            process.wait(60)


def test_another_process_is_named(other, tmp_path):
    """One may read what it saves; when it is killed the folder is free at once."""
    with wavelet.Checkpoints(tmp_path / "run") as checkpoints:
        assert checkpoints.load().step == 10
        with pytest.raises(ValueError, match=f"^process {other.pid} on {socket.gethostname()} saves checkpoints in"):
            checkpoints.save(20, number=20)
        assert steps_in(tmp_path / "run") == names(10)
        other.kill()
        other.wait(60)
        checkpoints.save(20, number=20)
    assert steps_in(tmp_path / "run") == names(10, 20)


def test_one_process_may_have_two(tmp_path):
    """As a notebook that runs a cell again; the folder is free when both are closed."""
    first, second = (wavelet.Checkpoints(tmp_path) for _ in range(2))
    first.save(10, number=10)
    first.wait()
    second.load()
    second.save(20, number=20)
    first.close()
    second.save(30, number=30)
    second.close()
    assert steps_in(tmp_path) == names(20, 30)


def test_a_file_system_without_locks_keeps_nobody_out(other, tmp_path, monkeypatch):
    monkeypatch.setattr("fcntl.flock", mock.Mock(side_effect=OSError(errno.ENOSYS, "no locks")))
    with wavelet.Checkpoints(tmp_path / "run") as checkpoints:
        checkpoints.load()
        checkpoints.save(20, number=20)
    assert steps_in(tmp_path / "run") == names(10, 20)


def test_without_locks_nothing_of_another_run_is_removed(tmp_path, monkeypatch):
    """Some network file systems have none. The run that finds what the other has saved is the one that ends."""
    monkeypatch.setattr(folders, "lock", lambda folder: None)
    fill(tmp_path, 10)
    first, second = (wavelet.Checkpoints(tmp_path) for _ in range(2))
    first.load()
    second.load()
    first.save(30, number=30)
    first.wait()
    with pytest.raises(ValueError, match=r"holds checkpoints of another run \(the newest of step 30\)"):
        second.save(20, number=20)
    assert steps_in(tmp_path) == names(10, 30)
