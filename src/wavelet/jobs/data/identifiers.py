"""Tells the columns that identify an example, such as ids, addresses and dates, from those that could be learned."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from wavelet.jobs.data.names import LABEL_COLUMNS

IDENTIFYING_NAME = re.compile(
    r"(.*_)?(id|idx|uid|uuid|guid|index|hash|url|link|date|time|timestamp)|(created|updated)(_at)?"
    r"|unnamed:_\d+|_index_level_\d+_"
)
_CODE = re.compile(r"(?=.*\d)(?=.*[A-Za-z])[\w.:/-]+", re.ASCII)
_ADDRESS_OR_DATE = re.compile(r"<?(\w+://|urn:|www\.)\S+|[^\s@]+@[^\s@]+\.\w+|\d{4}-\d\d-\d\d([T ][\d:.+Z-]+)?")


def is_identifying(name: str, values: Sequence[Any]) -> bool:
    """Whether a column's name or its values say so. ``label_id`` holds classes, and a bare number could be a rating."""
    is_numbered_class = name.rpartition("_")[0] in (*LABEL_COLUMNS, "target", "topic", "type")
    return bool(IDENTIFYING_NAME.fullmatch(name) and not is_numbered_class) or are_identifiers(values)


def are_identifiers(values: Sequence[Any]) -> bool:
    """Whether the values are addresses or dates, or each is a code of its own, such as ``a0f3``."""
    if not all(isinstance(value, str) for value in values):
        return False
    are_codes = all(map(_CODE.fullmatch, values)) and len(set(values)) == len(values)
    return are_codes or all(map(_ADDRESS_OR_DATE.fullmatch, values))
