"""Reads Parquet and Arrow files, with the class names that the library ``datasets`` stores in them."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from wavelet.jobs.data import decoding
from wavelet.jobs.data.names import column_names, normalize
from wavelet.jobs.data.values import Record

_ROWS_AT_A_TIME = 64  # so that the size limit is noticed before much more than it has been decompressed
_ARROW_FILE_MAGIC = b"ARROW1"  # an Arrow stream, which datasets writes, has none


def read_columnar(path: Path) -> tuple[list[Record], dict[str, list[str]]]:
    """Return the records, and the class names of each column that has them.

    Raises:
        ValueError: The file is malformed or exceeds a limit, or pyarrow is missing.
    """
    kind = "Parquet" if path.suffix.lower() == ".parquet" else "Arrow"
    try:
        import pyarrow
        from pyarrow import ipc, parquet
    except ImportError as error:
        raise ValueError(f'{kind} needs pyarrow ({error}): pip install "wavelet-train[pretrained]"') from error
    if path.stat().st_size > decoding.MAX_FILE_BYTES:
        raise decoding.too_large()
    try:
        with path.open("rb") as file:
            has_magic = file.read(len(_ARROW_FILE_MAGIC)) == _ARROW_FILE_MAGIC
            file.seek(0)
            if kind == "Parquet":
                reader = parquet.ParquetFile(file)
                schema, batches = reader.schema_arrow, reader.iter_batches(batch_size=_ROWS_AT_A_TIME)
            elif has_magic:
                reader = ipc.open_file(file)
                schema, batches = reader.schema, map(reader.get_batch, range(reader.num_record_batches))
            else:
                batches = ipc.open_stream(file)
                schema = batches.schema
            return list(_records(column_names(schema.names, "its schema"), batches)), _class_names(schema)
    except MemoryError:  # which pyarrow raises as one of its own exceptions
        raise
    except (pyarrow.ArrowException, OSError) as error:
        raise ValueError(f"it cannot be read as {kind} ({str(error).strip()}): download or write it again") from error


def _records(names: list[str], batches: Iterable[Any]) -> Iterator[Record]:
    number = size = 0
    for batch in batches:
        if (size := size + batch.nbytes) > decoding.MAX_FILE_BYTES:
            raise decoding.too_large(f"row {number + 1}")
        for index, row in enumerate(batch.to_pylist()):
            number += 1
            if batch.nbytes > decoding.MAX_LINE_BYTES < batch.slice(index, 1).nbytes:
                raise decoding.too_long(f"row {number}")
            yield f"row {number}", dict(zip(names, row.values(), strict=True))


def _class_names(schema: Any) -> dict[str, list[str]]:
    description = json.loads((schema.metadata or {}).get(b"huggingface", "{}"))
    features = description.get("info", {}).get("features") or {}
    return {
        normalize(column): [str(name) for name in feature["names"]]
        for column, feature in features.items()
        if isinstance(feature, dict) and feature.get("_type") == "ClassLabel" and feature.get("names")
    }
