"""Invented examples, and the formats to write them in."""

import json

import pyarrow
from pyarrow import parquet

ASKED = [("user", "Name a tree.", False), ("assistant", "An oak.", True)]
MESSAGES = [{"role": role, "content": content} for role, content, _ in ASKED]


def lines(*rows):
    return "\n".join(map(json.dumps, rows))


def texts_and_labels(examples):
    return examples.texts, examples.labels


def as_table(rows, **class_names):
    """With the metadata in which the library datasets stores the `class_names` of columns."""
    features = {column: {"names": names, "_type": "ClassLabel"} for column, names in class_names.items()}
    metadata = {"huggingface": json.dumps({"info": {"features": features}})} if features else None
    return pyarrow.Table.from_pylist(rows, metadata=metadata)


def as_parquet(rows, **class_names):
    sink = pyarrow.BufferOutputStream()
    parquet.write_table(as_table(rows, **class_names), sink)
    return sink.getvalue().to_pybytes()
