"""Manages the checkpoint folder: it names, validates and prunes checkpoints, and publishes them by renaming."""

import contextlib
import itertools
import os
import re
import shutil
from pathlib import Path

from wavelet.checkpoints.locks import Lock, lock
from wavelet.checkpoints.ranks import reason

_NAME = re.compile(r"step-(\d{8,})")
_ASIDE = re.compile(r"\.step-(\d{8,})\.(?P<kind>until|abandoned-at)-(?P<replacement>\d{8,})")
_DISCARDED = ".discarded"


class Folder:
    """A folder of checkpoints such as ``step-00000050``, each of which is written as ``.step-00000050.partial`` first.

    A checkpoint that is about to be replaced is *set aside* by renaming it. For example,
    ``.step-00000070.until-00000050`` counts as the checkpoint of step 70 until that of step 50 is in place. So killing
    the process at any moment loses no complete checkpoint.

    If a run has gone back to an older step, the later checkpoints are *abandoned*. They are set aside as
    ``.step-00000070.abandoned-at-00000050``, and then stay for good as ``step-00000070.abandoned``.

    Args:
        path: The folder, which the first save creates.

    Raises:
        ValueError: ``path`` is a file.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path)
        self.unread: set[int] = set()
        """The steps whose checkpoints look complete, but have failed to load."""
        self._lock: Lock | None = None
        self._previous_step: int | None = None  # the step that the next save comes after; None in a new run
        self._known_steps: set[int] = set()  # the steps that existed at the last `go_on_from`
        if self.path.exists() and not self.path.is_dir():
            raise ValueError(f"{self.path} is a file: give a folder for the checkpoints.")

    def of(self, step: int) -> Path:
        """Return the path of a step's checkpoint."""
        return self._places().get(step, self._named(step))

    def partial(self, step: int) -> Path:
        """Return the path that a step's checkpoint has while it is being written."""
        return self.path / f".step-{step:08d}.partial"

    def steps(self) -> list[int]:
        """Return the steps of all checkpoints in order, including damaged ones."""
        return sorted(self._places())

    def split(self) -> tuple[list[int], dict[int, str]]:
        """Return the steps of the intact checkpoints in order, and those of the damaged ones with their defects."""
        flaws = {step: flaw(path) for step, path in sorted(self._places().items())}
        whole = [step for step, found in flaws.items() if found is None]
        return whole, {step: found for step, found in flaws.items() if found is not None}

    def claim(self) -> None:
        """Make the folder, and keep other processes from saving in it until `release`."""
        self.path.mkdir(parents=True, exist_ok=True)
        self._lock = lock(self.path)

    def release(self) -> None:
        """Let other processes save here."""
        self._lock = None

    def go_on_from(self, step: int | None) -> None:
        """Let the next save abandon the checkpoints after ``step``, or without a step replace all checkpoints."""
        self._previous_step, self._known_steps = step, set(self.steps())

    def steps_to_abandon(self) -> list[int]:
        """Return the steps of the readable checkpoints that the next save abandons."""
        return [step for step in self.steps() if self._is_abandoned(step) and self._is_readable(step)]

    def prepare(self, step: int) -> None:
        """Claim the folder, and clean up the renames and partial writes that a killed process left behind.

        Raises:
            ValueError: ``step`` is before the last one, or another run has checkpoints or saves here.
        """
        others = [saved for saved in self.steps() if self._is_later(saved) and saved not in self._known_steps]
        if others:
            raise ValueError(
                f"{self.path} holds checkpoints of another run (the newest of step {others[-1]}): call load() to "
                "resume, call start_over() to replace them, or use another folder."
            )
        if self._previous_step is not None and step < self._previous_step:
            raise ValueError(f"step={step} comes after step {self._previous_step}: steps must grow.")
        self.claim()
        self._settle()
        for left in self.path.glob(".step-*.partial"):
            _discard(left)
        for left in self.path.glob(f"{_DISCARDED}*"):
            with contextlib.suppress(OSError):
                _remove(left)

    def publish(self, step: int, keep: int) -> None:
        """Rename the written checkpoint into place, set later ones aside, and keep only the last ``keep``.

        Unreadable checkpoints are kept under another name, unless a new run replaces all checkpoints.

        Raises:
            OSError: The new checkpoint is incomplete, or a rename has failed. Intact checkpoints stay in place.
        """
        found = flaw(self.partial(step))
        if found is not None:
            raise OSError(f"{found}; all ranks must see the same folder")
        _sync(self.partial(step))
        replaced = [old for old in self.steps() if self._is_later(old) or old == step]
        try:
            for old in sorted(replaced, key=lambda old: old != step):  # or the old one would be taken for the new
                self._set_aside(old, step, spare=self._previous_step is not None)
            self.partial(step).rename(self._named(step))
        except OSError:
            self._settle()
            raise
        _sync(self.path)
        self.unread.discard(step)
        self._previous_step = step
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
        """Return the path of each checkpoint by its step, including those that are set aside and still count."""
        names = self._names()
        there = {int(match[1]): self.path / match[0] for match in map(_NAME.fullmatch, names) if match}
        aside = [match for match in map(_ASIDE.fullmatch, names) if match and int(match["replacement"]) not in there]
        return there | {int(match[1]): self.path / match[0] for match in aside}

    def _set_aside(self, step: int, until: int, *, spare: bool) -> None:
        """Rename a checkpoint so that it expires when the checkpoint of step ``until`` exists.

        With ``spare``, an unreadable checkpoint is kept permanently instead, with the suffix ``.unreadable``.
        """
        path = self._named(step)
        if spare and not self._is_readable(step):
            _rename_to_free(path, f"{path.name}.unreadable")
        else:
            kind = "abandoned-at" if self._is_abandoned(step) else "until"
            path.rename(self.path / f".step-{step:08d}.{kind}-{until:08d}")

    def _settle(self) -> None:
        """Remove or abandon each checkpoint that was set aside if its replacement exists, or else rename it back."""
        there = self._places()
        aside = [match for match in map(_ASIDE.fullmatch, self._names()) if match]
        aside.sort(key=lambda match: match[1] == match["replacement"])  # while it is missing, the others count
        for match in aside:
            path, step = self.path / match[0], int(match[1])
            if there.get(step) == path:
                path.rename(self._named(step))
            elif match["kind"] == "until":
                _discard(path)
            else:
                _rename_to_free(path, f"{self._named(step).name}.abandoned")

    def _is_later(self, step: int) -> bool:
        return self._previous_step is None or step > self._previous_step

    def _is_abandoned(self, step: int) -> bool:
        return self._previous_step is not None and step > self._previous_step

    def _is_readable(self, step: int) -> bool:
        return step not in self.unread and flaw(self._named(step)) is None


def flaw(path: Path) -> str | None:
    """Describe the defect of a checkpoint, or return None if its index is readable and every file is long enough."""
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
    except FileNotFoundError, NotADirectoryError:
        return "it has no .metadata"
    except Exception as error:
        return f"its .metadata cannot be read ({reason(error)})"
    return None


def _discard(path: Path) -> None:
    """Remove a checkpoint, or rename it if that fails, as on Windows for a file that is read-only or open.

    Under its old name, the remainder would count as a checkpoint again once its replacement is pruned.
    """
    try:
        _remove(path)
    except OSError:
        _rename_to_free(path, _DISCARDED)


def _rename_to_free(path: Path, name: str) -> None:
    """Rename a file or folder, with a number after the new name if that is taken."""
    names = (path.with_name(f"{name}{number or ''}") for number in itertools.count())
    path.rename(next(free for free in names if not os.path.lexists(free)))


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink()  # The target of a symbolic link is left alone.


def _sync(path: Path) -> None:
    """Flush a folder's entries to the disk, on systems that support it."""
    if os.name == "posix":
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
