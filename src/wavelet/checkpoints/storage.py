"""Writes and reads named tensors in the format of torch.distributed.checkpoint (DCP).

DCP can read these files. Its own writer is not used, because it spends so long in Python that the waves would wait for
the GIL.
"""

import contextlib
import errno
import io
import mmap
import os
import sys
import zlib
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import lru_cache
from pathlib import Path
from typing import IO, Any, cast

import torch
from torch import Tensor
from torch.distributed.checkpoint.filesystem import FileSystem

if sys.platform == "linux":
    import fcntl

from wavelet._utils._torch.serialization import needs_zip_format, save_legacy
from wavelet.checkpoints.index import IndexEntry, flush_to_disk, read_index, write_index
from wavelet.checkpoints.legacy import is_legacy, load_legacy, torch_loads_legacy
from wavelet.checkpoints.ranks import CheckpointError, SavingRanks, reason

_CHUNK_BYTES = 2**20


def write(path: Path, tensors: Callable[[], dict[str, Tensor]], ranks: SavingRanks) -> Future[None]:
    """Start writing this rank's tensors. The returned future is done when all ranks' tensors are on the disk.

    Args:
        path: The checkpoint's folder, which is created if necessary.
        tensors: A function that returns the tensors, by names that no other rank uses. The writer thread calls it, so
            it may block.
    """
    executor = ThreadPoolExecutor(1, thread_name_prefix="checkpoint")
    try:
        return executor.submit(_write, path, tensors, ranks)
    finally:
        executor.shutdown(wait=False)


def _write(path: Path, tensors: Callable[[], dict[str, Tensor]], ranks: SavingRanks) -> None:
    entries: dict[str, IndexEntry] = {}
    error = None
    try:
        path.mkdir(parents=True, exist_ok=True)
        entries = _write_file(path / _file_name(ranks.rank), tensors())
    except Exception as refused:
        error = refused
    found = ranks.gather((entries, None if error is None else reason(error)))
    if error is not None:
        raise error
    for _, refusal in found:
        if refusal is not None:
            raise CheckpointError(refusal)
    if ranks.rank == 0:
        write_index(path, {key: entry for entries, _ in found for key, entry in entries.items()})


def _write_file(path: Path, tensors: dict[str, Tensor]) -> dict[str, IndexEntry]:
    entries = {}
    pieces: list[bytes | memoryview] = []
    offset = 0
    for key, tensor in tensors.items():
        header, elements = _serialized(_dense(tensor))
        pieces += [header, elements]
        length = len(header) + len(elements)
        checksum = zlib.crc32(elements, zlib.crc32(header))  # This releases the GIL, so training goes on.
        entries[key] = IndexEntry(tensor.dtype, tuple(tensor.shape), path.name, offset, length, checksum)
        offset += length
    with FileSystem().create_stream(path, "wb") as stream:
        _write_pieces(stream.fileno(), pieces)
        flush_to_disk(stream)
    return entries


def _write_pieces(file: int, pieces: list[bytes | memoryview]) -> None:
    """Write the pieces with few system calls, and bypass the page cache where the file system allows that.

    After each call this thread competes with the training for the GIL. The page cache would allocate a page for every 4
    KiB, although a checkpoint is rarely read soon.
    """
    _set_direct(file, True)
    chunk = memoryview(mmap.mmap(-1, _CHUNK_BYTES))  # Direct I/O needs page-aligned memory.
    filled = 0
    for piece in pieces:
        left = memoryview(piece)
        while left:
            taken = min(len(left), _CHUNK_BYTES - filled)
            chunk[filled : filled + taken] = left[:taken]
            left, filled = left[taken:], filled + taken
            if filled == _CHUNK_BYTES:
                _write_all(file, chunk)
                filled = 0
    _set_direct(file, False)  # Direct I/O cannot write the last, partial block.
    _write_all(file, chunk[:filled])


def _write_all(file: int, data: memoryview) -> None:
    while data:
        try:
            data = data[os.write(file, data) :]
        except OSError as error:
            if error.errno != errno.EINVAL or not _set_direct(file, False):
                raise


def _set_direct(file: int, wanted: bool) -> bool:
    """Turn direct I/O on or off if the file system supports it, and return whether the setting has changed."""
    if sys.platform != "linux":
        return False
    flags = fcntl.fcntl(file, fcntl.F_GETFL)
    changed = flags | os.O_DIRECT if wanted else flags & ~os.O_DIRECT
    with contextlib.suppress(OSError):
        fcntl.fcntl(file, fcntl.F_SETFL, changed)
        return changed != flags
    return False


def _file_name(rank: int) -> str:
    return f"__{rank}_0.distcp"


def _dense(tensor: Tensor) -> Tensor:
    """Return the tensor on the CPU, in a storage that is exactly as large as its elements."""
    tensor = tensor.cpu().resolve_conj().resolve_neg()
    return tensor if tensor.untyped_storage().nbytes() == tensor.nbytes else tensor.clone()


def _serialized(tensor: Tensor) -> tuple[bytes, memoryview]:
    """Return what `torch.load` reads as this dense tensor, in two pieces.

    In the legacy format they are a header and the tensor's own memory, which is not copied. Where torch cannot load
    that format, as with newer dtypes and with every tensor on torch 2.16, the first piece is empty and the second is
    a zip file that holds a copy of the elements.
    """
    if needs_zip_format(tensor.dtype) or not torch_loads_legacy():
        stream = io.BytesIO()
        torch.save(tensor, stream)
        return b"", stream.getbuffer()
    return _header(tensor.dtype, tensor.shape, tensor.stride()), _elements(tensor)


def _elements(tensor: Tensor) -> memoryview:
    """The bytes of a dense tensor as they lie in memory."""
    return torch.empty(0, dtype=torch.uint8, device="cpu").set_(tensor.untyped_storage()).numpy().data


@lru_cache(maxsize=4096)
def _header(dtype: torch.dtype, size: torch.Size, stride: tuple[int, ...]) -> bytes:
    """What `torch.save` writes before the elements of such a tensor, in the format in which they come last."""
    tensor = torch.empty_strided(size, stride, dtype=dtype, device="cpu")
    beginning = _HeaderStream()
    save_legacy(tensor, cast(IO[bytes], beginning))
    return bytes(beginning.kept[: beginning.length - tensor.nbytes])


class _HeaderStream(io.RawIOBase):
    """A stream that keeps only the start of each write. That preserves a header, but drops most of a large tensor."""

    def __init__(self) -> None:
        self.kept = bytearray()
        self.length = 0

    def write(self, piece: Any) -> int:
        self.kept += memoryview(piece)[:65536]
        self.length += len(piece)
        return len(piece)


class Stored:
    """Reads the tensors of the checkpoint in the folder ``path``.

    For a damaged checkpoint, the constructor and `read` may raise any kind of exception.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._entries = read_index(path)

    def read(self, keys: Iterable[str]) -> dict[str, Tensor]:
        """Return the named tensors on the CPU, with the strides that they were saved with."""
        return {key: self._read(key) for key in keys}

    def __contains__(self, key: str) -> bool:
        return key in self._entries

    def _read(self, key: str) -> Tensor:
        entry = self._entries[key]
        with (self._path / entry.file).open("rb") as file:
            file.seek(entry.offset)
            data = file.read(entry.length)
        if entry.checksum is not None and entry.checksum != zlib.crc32(data):
            raise CheckpointError(f"the checksum of {key} does not match")
        if is_legacy(data):
            return load_legacy(data, entry.dtype)
        tensor: Tensor = torch.load(io.BytesIO(data), map_location="cpu", weights_only=True)
        return tensor
