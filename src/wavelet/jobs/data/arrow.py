"""Reads Parquet and Arrow files, with the class names that the library ``datasets`` stores in them.

The columns are read one by one. A column that cannot become part of an example only serves to check the data and to
suggest options. So if its cells are long, as embeddings or recordings are, only its first rows are read.
"""

import json
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import zip_longest
from pathlib import Path
from typing import Any

from wavelet.jobs.data import decoding
from wavelet.jobs.data.image_files import is_image
from wavelet.jobs.data.image_store import EmbeddedImage, ImageStore
from wavelet.jobs.data.names import column_names, normalize
from wavelet.jobs.data.tables import Wanted
from wavelet.jobs.data.values import UNREAD, Record, UnreadableValue, size_of

_ROWS_AT_A_TIME = 64  # so that the size limit is noticed before much more than it has been decompressed
_CATEGORIES_AT_A_TIME = 2**20  # Each batch of a categorical column comes with a copy of all its categories.
_BUFFER_BYTES = 2**20  # without a buffer, a whole group of rows is read at once
_ARROW_FILE_MAGIC = b"ARROW1"  # an Arrow stream, which datasets writes, has none
_SAMPLE_SHARE = 1 / 64
"""The share of the size limit that the first rows of an unused column may take, which is 16 MiB."""
_SHORT_CELL_BYTES = 256
"""A column with shorter cells on average is read to its end, since it could hold ids or mark test rows."""
_CONVERSION_ERRORS = (ValueError, OverflowError, KeyError, NotImplementedError)
"""These are raised for nanoseconds without pandas, invalid UTF-8, years beyond 9999, and unknown time zones."""
_UNPRINTABLE_DATE = "<value out of range"
"""The start of what pyarrow prints in place of a date or a time whose year is too large."""
_OUT_OF_RANGE = UnreadableValue(b"an out-of-range date")


def read_columnar(path: Path, wanted: Wanted) -> tuple[list[Record], dict[str, list[str]]]:
    """Return the records, and the class names of each column that has them.

    Images that go to the store in ``wanted``, and the ignored columns, do not count towards the size limits.

    Raises:
        ValueError: The file is malformed or exceeds a limit, or pyarrow is missing.
    """
    kind = "Parquet" if path.suffix.lower() == ".parquet" else "Arrow"
    try:
        import pyarrow
        from pyarrow import parquet
    except ImportError as error:
        raise ValueError(f'{kind} needs pyarrow ({error}): pip install "wavelet-train[pretrained]"') from error
    try:
        with path.open("rb") if kind == "Parquet" else pyarrow.memory_map(str(path)) as file:
            if kind == "Parquet":
                reader = parquet.ParquetFile(file, buffer_size=_BUFFER_BYTES, pre_buffer=False)
                _check_stored_size(reader.metadata, wanted)
                schema = reader.schema_arrow
                columns = (_parquet_arrays(reader, field) for field in schema)
            else:
                schema = _open_arrow(file, []).schema
                columns = (_arrow_arrays(file, index) for index in range(len(schema)))
            return _records(schema, map(_cells, columns), path, wanted), _class_names(schema)
    except MemoryError:  # which pyarrow raises as one of its own exceptions
        raise
    except (pyarrow.ArrowException, OSError) as error:
        cause = str(error).strip()
        raise ValueError(f"it cannot be read as {kind} ({cause}): download or write it again") from error


def _records(schema: Any, cells_by_column: Iterable[Iterator[Any]], path: Path, wanted: Wanted) -> list[Record]:
    names, images = column_names(schema.names, "its schema"), wanted.images
    columns: list[list[Any]] = []
    for name, column_type, cells in zip(names, schema.types, cells_by_column, strict=True):
        if images and _holds_files(column_type):
            numbered = enumerate(cells, 1)
            columns.append([_stored(cell or {}, f"row {number} of {path}", images) for number, cell in numbered])
        else:
            columns.append(list(_within_limits(cells, name, column_type, wanted)))
    rows = enumerate(zip_longest(*columns, fillvalue=UNREAD), 1)
    return [(f"row {number}", dict(zip(names, row, strict=True))) for number, row in rows]


def _within_limits(cells: Iterator[Any], name: str, column_type: Any, wanted: Wanted) -> Iterator[Any]:
    """Yield all cells of a column, or only the first ones if they are long and not needed."""
    from pyarrow import types

    is_needed = name in wanted.needed
    is_ignored = name in wanted.ignored and not is_needed
    could_mark_splits = types.is_struct(column_type) and not _holds_files(column_type)  # beside a long field
    may_stop_early = is_ignored or not (is_needed or could_mark_splits)
    sample_bytes = _SAMPLE_SHARE * decoding.MAX_DATA_BYTES - wanted.size.by_column[name]
    size = 0
    for number, cell in enumerate(cells, 1):
        cell_size = size_of(cell)
        if is_needed and cell_size > decoding.MAX_EXAMPLE_BYTES:
            raise decoding.too_long(f"{name!r} in row {number}")
        yield cell
        has_sample = size + cell_size > max(sample_bytes, _SHORT_CELL_BYTES * number)
        if may_stop_early and has_sample and not is_image(cell):  # A column of paths can have any name.
            break
        size += cell_size
        if not is_ignored and wanted.size.total + size > decoding.MAX_DATA_BYTES:
            error = decoding.too_large(f"{name!r} in row {number}")
            raise ValueError(f"{error}, or leave out unused columns with --ignore-column")
    wanted.size.by_column[name] += size
    wanted.size.total += 0 if is_ignored else size


def _check_stored_size(metadata: Any, wanted: Wanted) -> None:
    """Refuse a Parquet file at once if the needed texts exceed the limit even in their encoded form."""
    groups = map(metadata.row_group, range(metadata.num_row_groups))
    chunks = (group.column(index) for group in groups for index in range(group.num_columns))
    size = sum(chunk.total_uncompressed_size for chunk in chunks if normalize(chunk.path_in_schema) in wanted.needed)
    if wanted.size.total + size > decoding.MAX_DATA_BYTES:
        raise decoding.too_large()


def _parquet_arrays(reader: Any, field: Any) -> Iterator[Any]:
    from pyarrow import types

    size = _CATEGORIES_AT_A_TIME if types.is_dictionary(field.type) else _ROWS_AT_A_TIME
    return (batch.column(field.name) for batch in reader.iter_batches(size, columns=[field.name], use_threads=False))


def _open_arrow(file: Any, indexes: list[int]) -> Any:
    """Return a reader for the columns with these indexes, or for all if there are none."""
    from pyarrow import ipc

    file.seek(0)
    has_magic = file.read(len(_ARROW_FILE_MAGIC)) == _ARROW_FILE_MAGIC
    file.seek(0)
    return (ipc.open_file if has_magic else ipc.open_stream)(file, options=ipc.IpcReadOptions(included_fields=indexes))


def _arrow_arrays(file: Any, index: int) -> Iterator[Any]:
    reader = _open_arrow(file, [index])
    batches = map(reader.get_batch, range(reader.num_record_batches)) if hasattr(reader, "get_batch") else reader
    return (batch.column(0) for batch in batches)


def _cells(arrays: Iterator[Any]) -> Iterator[Any]:
    for array in arrays:
        for start in range(0, len(array), _ROWS_AT_A_TIME):
            part = array.slice(start, _ROWS_AT_A_TIME)
            try:
                yield from part.to_pylist()
            except _CONVERSION_ERRORS:
                yield from map(_converted, part)


def _converted(scalar: Any) -> Any:
    """Return a value even if pyarrow cannot convert all of it. A time in nanoseconds then becomes a string."""
    from pyarrow import DictionaryScalar, ListScalar, StructScalar

    with suppress(*_CONVERSION_ERRORS):
        return scalar.as_py()
    with suppress(*_CONVERSION_ERRORS):
        if isinstance(scalar, StructScalar):
            return {name: _converted(field) for name, field in scalar.items()}
        if isinstance(scalar, ListScalar):
            return list(map(_converted, scalar.values))
        if isinstance(scalar, DictionaryScalar):
            return _converted(scalar.value)
        return _OUT_OF_RANGE if _is_out_of_range(scalar) else scalar.cast("string").as_py()
    if zone := getattr(scalar.type, "tz", None):
        return UnreadableValue(f"a time in the unknown zone {zone!r}".encode())
    return UnreadableValue(b"bytes that are not UTF-8")


def _is_out_of_range(scalar: Any) -> bool:
    """Whether a value is a date or a time whose year is too large for pyarrow to print."""
    from pyarrow import timestamp, types

    if types.is_timestamp(scalar.type):  # With a time zone, pyarrow would print a wrong date instead of saying so.
        scalar = scalar.cast(timestamp(scalar.type.unit))
    return bool(types.is_temporal(scalar.type) and scalar.cast("string").as_py().startswith(_UNPRINTABLE_DATE))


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
