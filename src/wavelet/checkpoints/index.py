"""Reads and writes a checkpoint's index of tensors, in the format of torch.distributed.checkpoint (DCP)."""

from __future__ import annotations

import io
import os
import pickle
import sys
import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.distributed.checkpoint.filesystem import FileSystem
from torch.distributed.checkpoint.metadata import (
    ChunkStorageMetadata,
    Metadata,
    MetadataIndex,
    TensorProperties,
    TensorStorageMetadata,
)

from wavelet._utils._torch.serialization import PICKLED_NAMES, MemoryFormat, StorageInfo, new_index

_NAME = ".metadata"
_MARK = b"crc32"
"""Behind the pickle, where DCP does not look, come this and the checksum of the pickle, in four bytes."""
_LENGTH = len(_MARK) + 4


class IndexEntry(NamedTuple):
    """A tensor, and where it lies.

    Args:
        dtype: of the tensor.
        size: of the tensor.
        file: in the checkpoint's folder.
        offset: in the file, in bytes.
        length: in bytes.
        checksum: of these bytes; None in what an earlier version has written.
    """

    dtype: torch.dtype
    size: tuple[int, ...]
    file: str
    offset: int
    length: int
    checksum: int | None


def write_index(path: Path, entries: Mapping[str, IndexEntry]) -> None:
    """Write the index of the tensors with these names into the folder ``path``."""
    described: dict[str, Any] = {}
    stored = {}
    for key, entry in entries.items():
        described[key] = _described(entry.dtype, entry.size)
        place = MetadataIndex(key, described[key].chunks[0].offsets, 0)
        stored[place] = StorageInfo(entry.file, entry.offset, entry.length)
    index = new_index(described, stored)
    vars(index)["checksums"] = {key: entry.checksum for key, entry in entries.items()}
    data = pickle.dumps(index)
    with FileSystem().create_stream(path / _NAME, "wb") as stream:
        stream.write(data + _checksum(data))
        flush_to_disk(stream)


def read_index(path: Path) -> dict[str, IndexEntry]:
    """The tensors of the checkpoint in ``path``, by name.

    Raises:
        Exception: of any kind, where it cannot be read.
    """
    data = (path / _NAME).read_bytes()
    pickled, last = data[:-_LENGTH], data[-_LENGTH:]
    is_marked = last.startswith(_MARK)
    if is_marked and last != _checksum(pickled):
        raise ValueError("its checksum is another")
    index = _Unpickler(io.BytesIO(data)).load()
    checksums = getattr(index, "checksums", None)
    if checksums is not None and not is_marked:
        raise ValueError("it lacks its checksum")
    entries = {}
    for place, info in index.storage_data.items():
        key, described = place.fqn, index.state_dict_metadata[place.fqn]
        checksum = None if checksums is None else checksums[key]
        tensor = described.properties.dtype, tuple(described.size)
        entries[key] = IndexEntry(*tensor, info.relative_path, info.offset, info.length, checksum)
    return entries


def flush_to_disk(stream: Any) -> None:
    """Return when what was written is on the disk."""
    stream.flush()
    os.fsync(stream.fileno())
    if sys.platform == "darwin":  # where that leaves the data in the drive's own cache
        import fcntl

        with suppress(OSError):  # which not every file system can flush
            fcntl.fcntl(stream.fileno(), fcntl.F_FULLFSYNC)


def _checksum(pickled: bytes) -> bytes:
    return _MARK + zlib.crc32(pickled).to_bytes(4, "little")


@lru_cache(maxsize=4096)
def _described(dtype: torch.dtype, size: tuple[int, ...]) -> TensorStorageMetadata:
    """One for all such tensors, so that it is pickled once."""
    whole = ChunkStorageMetadata(torch.Size([0] * len(size)), torch.Size(size))
    return TensorStorageMetadata(TensorProperties(dtype=dtype), torch.Size(size), [whole])


def _member(kind: Any, name: str) -> Any:
    if kind is not MemoryFormat:
        raise pickle.UnpicklingError(f"it asks for {name!r} of {kind!r}, which no index has")
    return kind[name]


class _Unpickler(pickle.Unpickler):
    """Knows the classes of an index alone: any other pickle could run code of its writer."""

    _KNOWN: Iterable[tuple[str, str]] = {
        *((Metadata.__module__, name) for name in ("Metadata", "MetadataIndex", "StorageMeta")),
        *((kind.__module__, kind.__name__) for kind in (ChunkStorageMetadata, TensorProperties, TensorStorageMetadata)),
        *PICKLED_NAMES,
        ("torch", "Size"),
    }

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("builtins", "getattr"):  # with which Python 3.11.0 to 3.11.3 write members of an Enum
            return _member
        if (module, name) in self._KNOWN or (module == "torch" and isinstance(vars(torch).get(name), torch.dtype)):
            return super().find_class(module, name)
        raise pickle.UnpicklingError(f"it asks for {module}.{name}, which no index has")
