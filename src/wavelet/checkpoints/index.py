"""Reads and writes a checkpoint's index of tensors, in the format of torch.distributed.checkpoint (DCP)."""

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
"""This marker and the pickle's four-byte checksum follow the pickle, where DCP ignores them."""
_TRAILER_BYTES = len(_MARK) + 4


class IndexEntry(NamedTuple):
    """The description and the location of one stored tensor.

    Args:
        size: The tensor's shape.
        file: The name of a file in the checkpoint's folder.
        offset: The position of the serialized tensor in the file, in bytes.
        length: The length of the serialized tensor, in bytes.
        checksum: The CRC-32 of the serialized tensor, or None if an early release has written it.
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
        described[key] = _tensor_metadata(entry.dtype, entry.size)
        place = MetadataIndex(key, described[key].chunks[0].offsets, 0)
        stored[place] = StorageInfo(entry.file, entry.offset, entry.length)
    index = new_index(described, stored)
    vars(index)["checksums"] = {key: entry.checksum for key, entry in entries.items()}
    data = pickle.dumps(index)
    with FileSystem().create_stream(path / _NAME, "wb") as stream:
        stream.write(data + _checksum(data))
        flush_to_disk(stream)


def read_index(path: Path) -> dict[str, IndexEntry]:
    """Return the index of the checkpoint in ``path``, by tensor name. A damaged index may raise any exception."""
    data = (path / _NAME).read_bytes()
    pickled, last = data[:-_TRAILER_BYTES], data[-_TRAILER_BYTES:]
    is_marked = last.startswith(_MARK)
    if is_marked and last != _checksum(pickled):
        raise ValueError("its checksum does not match")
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
    if sys.platform == "darwin":  # There, fsync leaves the data in the drive's own cache.
        import fcntl

        with suppress(OSError):  # Not every file system supports a full flush.
            fcntl.fcntl(stream.fileno(), fcntl.F_FULLFSYNC)


def _checksum(pickled: bytes) -> bytes:
    return _MARK + zlib.crc32(pickled).to_bytes(4, "little")


@lru_cache(maxsize=4096)
def _tensor_metadata(dtype: torch.dtype, size: tuple[int, ...]) -> TensorStorageMetadata:
    """Return DCP's metadata. Tensors of equal dtype and shape share one object, which is pickled only once."""
    whole = ChunkStorageMetadata(torch.Size([0] * len(size)), torch.Size(size))
    return TensorStorageMetadata(TensorProperties(dtype=dtype), torch.Size(size), [whole])


def _enum_member(kind: Any, name: str) -> Any:
    if kind is not MemoryFormat:
        raise pickle.UnpicklingError(f"it asks for {name!r} of {kind!r}, which no index has")
    return kind[name]


class _Unpickler(pickle.Unpickler):
    """Loads only the classes that an index consists of, since an arbitrary pickle could run code."""

    _KNOWN: Iterable[tuple[str, str]] = {
        *((Metadata.__module__, name) for name in ("Metadata", "MetadataIndex", "StorageMeta")),
        *((kind.__module__, kind.__name__) for kind in (ChunkStorageMetadata, TensorProperties, TensorStorageMetadata)),
        *PICKLED_NAMES,
        ("torch", "Size"),
    }

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("builtins", "getattr"):  # with which Python 3.11.0 to 3.11.3 write members of an Enum
            return _enum_member
        if (module, name) in self._KNOWN or (module == "torch" and isinstance(vars(torch).get(name), torch.dtype)):
            return super().find_class(module, name)
        raise pickle.UnpicklingError(f"it asks for {module}.{name}, which no index has")
