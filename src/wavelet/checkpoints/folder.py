"""Manages the checkpoint folder: it names, locks, validates and prunes checkpoints, and publishes them by renaming."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import shutil
import socket
import sys
import weakref
from pathlib import Path

from wavelet.checkpoints.ranks import reason

if sys.platform == "win32":
    import msvcrt
else:
    import fcntl

_NAME = re.compile(r"step-(\d{8,})")
_ASIDE = re.compile(r"\.step-(\d{8,})\.until-(\d{8,})")
_DISCARDED = ".discarded"
_LOCKED_BYTE = 2**20
"""On Windows nobody else can read what is locked, so this lies far behind the name of the lock's owner."""


class Folder:
    """Checkpoints ``step-00000050``; what is being written is ``.step-00000050.partial``.

    One that another is to replace is set aside first, as ``.step-00000070.until-00000050``. It counts as there until
    that other one is, so whenever the process is killed, all that were whole are found again.

    Args:
        path: made at the first save.

    Raises:
        ValueError: there is a file of this name.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path)
        self.unread: set[int] = set()
        """Those that could not be read, though they look whole."""
        self._lock: Lock | None = None
        self._before: int | None = None  # the step that the next save comes after; None in a new run
        self._seen: set[int] = set()  # when that was chosen: those that have come since are of another run
        if self.path.exists() and not self.path.is_dir():
            raise ValueError(f"{self.path} is a file: give a folder for the checkpoints.")

    def of(self, step: int) -> Path:
        """The checkpoint of a step."""
        return self._places().get(step, self._named(step))

    def partial(self, step: int) -> Path:
        """Where that is written first."""
        return self.path / f".step-{step:08d}.partial"

    def steps(self) -> list[int]:
        """The steps of all checkpoints, torn ones too, in order."""
        return sorted(self._places())

    def split(self) -> tuple[list[int], dict[int, str]]:
        """Return the steps of the intact checkpoints in order, and those of the damaged ones with their defects."""
        flaws = {step: flaw(path) for step, path in sorted(self._places().items())}
        whole = [step for step, found in flaws.items() if found is None]
        return whole, {step: found for step, found in flaws.items() if found is not None}

    def claim(self) -> None:
        """Make the folder, and keep other processes from saving in it until `release`.

        Raises:
            ValueError: one does; says which.
        """
        self.path.mkdir(parents=True, exist_ok=True)
        self._lock = lock(self.path)

    def release(self) -> None:
        """Let other processes save here."""
        self._lock = None

    def go_on_from(self, step: int | None) -> None:
        """Mark the checkpoints after ``step``, or all of them, to be replaced by the next one."""
        self._before, self._seen = step, set(self.steps())

    def prepare(self, step: int) -> None:
        """Claim the folder, and clean up the renames and partial writes that a killed process left behind.

        Raises:
            ValueError: ``step`` is before the last one, or another run has checkpoints or saves here.
        """
        others = [each for each in self.steps() if self._is_later(each) and each not in self._seen]
        if others:
            raise ValueError(
                f"{self.path} holds checkpoints of another run (the newest of step {others[-1]}): call load() to "
                "resume, call start_over() to replace them, or use another folder."
            )
        if self._before is not None and step < self._before:
            raise ValueError(f"step={step} comes after step {self._before}: steps must grow.")
        self.claim()
        self._settle()
        for left in self.path.glob(".step-*.partial"):
            _discard(left)
        for left in self.path.glob(f"{_DISCARDED}*"):
            with contextlib.suppress(OSError):
                _remove(left)

    def publish(self, step: int, keep: int) -> None:
        """Rename the written checkpoint into place, replace later ones, and keep only the last ``keep``.

        Those that cannot be read stay under another name, unless a new run replaces all.

        Raises:
            OSError: it is not whole, or the system refuses. Whole ones are then where they were.
        """
        found = flaw(self.partial(step))
        if found is not None:
            raise OSError(f"{found}; all ranks must see the same folder")
        _sync(self.partial(step))
        replaced = [old for old in self.steps() if self._is_later(old) or old == step]
        try:
            for old in sorted(replaced, key=lambda old: old != step):  # or the old one would be taken for the new
                self._set_aside(old, step, spare=self._before is not None)
            self.partial(step).rename(self._named(step))
        except OSError:
            self._settle()
            raise
        _sync(self.path)
        self.unread.discard(step)
        self._before = step
        with contextlib.suppress(OSError):  # what cannot be removed is in nobody's way, and the next save tries again
            steps = self.steps()
            whole = [old for old in steps if old == step or self._is_readable(old)]
            for old in steps:
                if old < min(whole[-keep:]):
                    self._set_aside(old, step, spare=True)
            self._settle()

    def give_up(self, step: int) -> None:
        """Remove a partly written checkpoint, as far as the file system allows."""
        shutil.rmtree(self.partial(step), ignore_errors=True)

    def _named(self, step: int) -> Path:
        return self.path / f"step-{step:08d}"

    def _names(self) -> list[str]:
        try:
            return [entry.name for entry in self.path.iterdir()]
        except FileNotFoundError:
            return []

    def _places(self) -> dict[int, Path]:
        """Where each checkpoint is."""
        names = self._names()
        there = {int(match[1]): self.path / match[0] for match in map(_NAME.fullmatch, names) if match}
        aside = [match for match in map(_ASIDE.fullmatch, names) if match and int(match[2]) not in there]
        return there | {int(match[1]): self.path / match[0] for match in aside}

    def _set_aside(self, step: int, until: int, *, spare: bool) -> None:
        """Rename a checkpoint that goes when that of ``until`` is there; or, for good, one that cannot be read."""
        path = self._named(step)
        if not spare or self._is_readable(step):
            path.rename(self.path / f".step-{step:08d}.until-{until:08d}")
            return
        names = (path.with_name(f"{path.name}.unreadable{number or ''}") for number in itertools.count())
        path.rename(next(name for name in names if not os.path.lexists(name)))

    def _settle(self) -> None:
        """Remove those set aside whose successor is there, and put the others back."""
        there = self._places()
        aside = [match for match in map(_ASIDE.fullmatch, self._names()) if match]
        for match in sorted(aside, key=lambda match: match[1] == match[2]):  # while it is missing, the others count
            path, step = self.path / match[0], int(match[1])
            if there.get(step) == path:
                path.rename(self._named(step))
            else:
                _discard(path)

    def _is_later(self, step: int) -> bool:
        return self._before is None or step > self._before

    def _is_readable(self, step: int) -> bool:
        return step not in self.unread and flaw(self._named(step)) is None


def flaw(path: Path) -> str | None:
    """What is wrong with the checkpoint in ``path``; None if its index can be read, and every file is long enough."""
    from wavelet.checkpoints.index import read_index

    ends: dict[str, int] = {}
    try:
        for entry in read_index(path).values():
            ends[entry.file] = max(ends.get(entry.file, 0), entry.offset + entry.length)
        for name, end in ends.items():
            file = path / name
            if not file.is_file():
                return f"its file {name} is missing"
            if file.stat().st_size < end:
                return f"its file {name} is {end - file.stat().st_size} bytes too short"
    except (FileNotFoundError, NotADirectoryError):
        return "it has no .metadata"
    except Exception as error:
        return f"its .metadata cannot be read ({reason(error)})"
    return None


def _discard(path: Path) -> None:
    """Windows removes no file that is read-only or that a virus scanner has open. It then gets out of the way.

    Under its own name, what is left of it would count as a checkpoint again once its successor is pruned.
    """
    try:
        _remove(path)
    except OSError:
        names = (path.with_name(f"{_DISCARDED}-{number}") for number in itertools.count())
        path.rename(next(name for name in names if not os.path.lexists(name)))


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink()  # of a link, what it leads to is not ours


def _sync(path: Path) -> None:
    """Let the names in a folder reach the disk, where the system can do that."""
    if os.name == "posix":
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def _lock_file(descriptor: int) -> None:
    """Raises `BlockingIOError` if another process has locked it, and another `OSError` if there are no locks."""
    if sys.platform == "win32":
        os.lseek(descriptor, _LOCKED_BYTE, os.SEEK_SET)
        try:
            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        except PermissionError as error:
            raise BlockingIOError from error
    else:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


class Lock:
    """A file lock that lasts as long as this object. The system releases it if the process is killed, on NFS too.

    Some network file systems have no such locks: nobody is kept out there.
    """

    def __init__(self, path: Path) -> None:
        self.file = path.open("a+")
        try:
            _lock_file(self.file.fileno())
        except BlockingIOError:
            with self.file:
                self.file.seek(0)
                owner = self.file.read() or "another process"
            raise ValueError(
                f"{owner} saves checkpoints in {path.parent}: wait until it has ended, or give another folder."
            ) from None
        except OSError:  # there are no locks
            pass
        self.file.truncate(0)
        self.file.write(f"process {os.getpid()} on {socket.gethostname()}")
        self.file.flush()

    def __del__(self) -> None:
        if hasattr(self, "file"):
            self.file.close()


_held: weakref.WeakValueDictionary[tuple[int, int], Lock] = weakref.WeakValueDictionary()


def lock(folder: Path) -> Lock:
    """The lock of ``folder``, the same for all who ask in this process.

    Raises:
        ValueError: another process holds it; says which.
    """
    found = folder.stat()
    held = _held.get((found.st_dev, found.st_ino))
    if held is None:
        held = _held[found.st_dev, found.st_ino] = Lock(folder / ".lock")
    return held


def _forget() -> None:
    """Drop the locks in a forked child, such as a loader's worker, which could otherwise hold them for too long."""
    for held in list(_held.values()):
        held.file.close()
    _held.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget)
