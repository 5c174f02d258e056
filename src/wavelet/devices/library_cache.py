"""The cache of compiled libraries, which all processes of one user share, also across machines.

1. A file's name ends in the digest of its contents. A damaged file could kill the process, so it is never loaded.
2. Only what no other user can write is loaded, since it runs as this user's code.
3. An intact file is never replaced. Over NFS that would kill the processes that have loaded it on other machines.
4. All users may read root's cache, so that an image which root has built keeps its libraries under another user.

On Windows, modes and owners say nothing. There both folders lie in the user's profile, to which others cannot write.
"""

import hashlib
import os
import stat
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_NAME = "wavelet"
_ROOT = 0
_DIGEST_LENGTH = 16
"""The hexadecimal digits of a digest. It guards only against accidents; file permissions guard against other users."""


def digest_of(contents: bytes) -> str:
    """Return a checksum that is short enough for a file's name."""
    return hashlib.sha256(contents).hexdigest()[:_DIGEST_LENGTH]


def folders() -> list[Path]:
    """Return the user's cache folder, and a temporary one for a home that cannot be used."""
    found = []
    with suppress(OSError, RuntimeError):  # the user has no home
        found.append(Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", _NAME).resolve())
    with suppress(OSError, RuntimeError):
        found.append(Path(tempfile.gettempdir(), f"{_NAME}-{_user()}").resolve())
    return found


def find(name: str) -> list[Path]:
    """Return the cached libraries of this name that are safe to load. There may be one for each compiler.

    The search ends at a writable folder if nothing has been found yet, so that a usable home gets its own copy.
    """
    found: list[Path] = []
    for folder in folders():
        with suppress(OSError):
            if folder.exists():
                if not _is_private(folder):
                    continue
                found += filter(_is_intact, sorted(folder.glob(f"{name}-*.so")))
            if not found and _is_writable(folder):
                break
    return found


def store(name: str, contents: bytes) -> Iterator[Path]:
    """Put a library into one folder after another, and yield its path in each that takes it."""
    for folder in folders():
        target = folder / f"{name}-{digest_of(contents)}.so"
        with suppress(OSError):
            _make_private(folder)
            _publish(contents, target)
            yield target


def _user() -> int:
    """Return the effective user id, or 0 on Windows, which reports 0 as the owner of every file."""
    return 0 if sys.platform == "win32" else os.geteuid()


def _is_private(path: Path) -> bool:
    status = path.stat()
    others_may_write = sys.platform != "win32" and status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    return status.st_uid in (_user(), _ROOT) and not others_may_write


def _is_writable(folder: Path) -> bool:
    """Whether this user may write to the folder, or create it."""
    nearest = next(path for path in (folder, *folder.parents) if path.exists())
    return nearest.is_dir() and os.access(nearest, os.W_OK)


def _is_intact(library: Path) -> bool:
    try:
        return _is_private(library) and library.stem.endswith(digest_of(library.read_bytes()))
    except OSError:
        return False


def _mode_of(folder: Path) -> int:
    """Return a cache folder's permissions. Other users may read root's, except the temporary one, which is per user."""
    return 0o755 if _user() == _ROOT and folder.name == _NAME else 0o700


def _make_private(folder: Path) -> None:
    with suppress(FileExistsError):
        folder.mkdir(mode=0o700, parents=True)
        folder.chmod(_mode_of(folder))  # whatever the umask is
    if not _is_private(folder) and folder.stat().st_uid == _user():
        folder.chmod(_mode_of(folder))  # earlier releases left the mode to the umask
    if not _is_private(folder):
        raise PermissionError(f"other users may write to {folder}")


def _publish(contents: bytes, target: Path) -> None:
    """Write a file atomically, so that no process sees only a part of it."""
    with tempfile.TemporaryDirectory(dir=target.parent, prefix="build-") as folder:
        draft = Path(folder, target.name)
        with draft.open("wb") as file:
            file.write(contents)
            file.flush()
            os.fsync(file.fileno())
        draft.chmod(0o644)
        try:
            os.link(draft, target)
        except OSError:  # the name is taken, or the file system has no hard links
            if not _is_intact(target):
                draft.replace(target)
