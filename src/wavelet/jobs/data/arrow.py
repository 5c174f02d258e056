"""Reads Parquet and Arrow files, with the class names that the library ``datasets`` stores in them."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from wavelet.jobs.data import decoding
from wavelet.jobs.data.image_store import EmbeddedImage, ImageStore
from wavelet.jobs.data.names import column_names, normalize
from wavelet.jobs.data.values import Record

_ROWS_AT_A_TIME = 64  # so that the size limit is noticed before much more than it has been decompressed
_BUFFER_BYTES = 2**20  # without a buffer, a whole group of rows is read at once
_ARROW_FILE_MAGIC = b"ARROW1"  # an Arrow stream, which datasets writes, has none


def read_columnar(path: Path, images: ImageStore | None = None) -> tuple[list[Record], dict[str, list[str]]]:
    """Return the records, and the class names of each column that has them.

    Args:
        images: A store that takes the images in the file, which then do not count towards the size limits.

    Raises:
        ValueError: The file is malformed or exceeds a limit, or pyarrow is missing.
    """
    kind = "Parquet" if path.suffix.lower() == ".parquet" else "Arrow"
    try:
        import pyarrow
        from pyarrow import ipc, parquet
    except ImportError as error:
        raise ValueError(f'{kind} needs pyarrow ({error}): pip install "wavelet-train[pretrained]"') from error
    if path.stat().st_size > decoding.MAX_FILE_BYTES and images is None:
        raise decoding.too_large()
    try:
        with path.open("rb") as file:
            has_magic = file.read(len(_ARROW_FILE_MAGIC)) == _ARROW_FILE_MAGIC
            file.seek(0)
            if kind == "Parquet":
                reader = parquet.ParquetFile(file, buffer_size=_BUFFER_BYTES, pre_buffer=False)
                schema, batches = reader.schema_arrow, reader.iter_batches(batch_size=_ROWS_AT_A_TIME)
            elif has_magic:
                reader = ipc.open_file(file)
                schema, batches = reader.schema, map(reader.get_batch, range(reader.num_record_batches))
            else:
                batches = ipc.open_stream(file)
                schema = batches.schema
            return list(_records(schema, batches, path, images)), _class_names(schema)
    except MemoryError:  # which pyarrow raises as one of its own exceptions
        raise
    except (pyarrow.ArrowException, OSError) as error:
        raise ValueError(f"it cannot be read as {kind} ({str(error).strip()}): download or write it again") from error


def _records(schema: Any, batches: Iterable[Any], path: Path, images: ImageStore | None) -> Iterator[Record]:
    names = column_names(schema.names, "its schema")
    image_columns = [field.name for field in schema if images and _holds_files(field.type)]
    number = size = 0
    for batch in batches:
        kept = batch.select([name for name in schema.names if name not in image_columns]) if image_columns else batch
        if (size := size + kept.nbytes) > decoding.MAX_FILE_BYTES:
            raise decoding.too_large(f"row {number + 1}")
        for index, row in enumerate(batch.to_pylist()):
            number += 1
            if kept.nbytes > decoding.MAX_LINE_BYTES < kept.slice(index, 1).nbytes:
                raise decoding.too_long(f"row {number}")
            if images:
                row.update(
                    {name: _stored(row[name] or {}, f"row {number} of {path}", images) for name in image_columns}
                )
            yield f"row {number}", dict(zip(names, row.values(), strict=True))


def _holds_files(column_type: Any) -> bool:
    """Whether a column has the type in which ``datasets`` stores an image: its bytes, its path, or both."""
    from pyarrow import types

    return bool(types.is_struct(column_type)) and "bytes" in [field.name for field in column_type]


def _stored(cell: dict[str, Any], place: str, images: ImageStore) -> EmbeddedImage | str | None:
    name: str | None = cell.get("path")
    if not isinstance(cell.get("bytes"), bytes):
        return name
    return images.add(cell["bytes"], f"{place} ({name})" if name else place)


def _class_names(schema: Any) -> dict[str, list[str]]:
    description = json.loads((schema.metadata or {}).get(b"huggingface", "{}"))
    features = description.get("info", {}).get("features") or {}
    return {
        normalize(column): [str(name) for name in feature["names"]]
        for column, feature in features.items()
        if isinstance(feature, dict) and feature.get("_type") == "ClassLabel" and feature.get("names")
    }
