"""Tells the reads of a pandas table from its writes, by their names. Pandas writes too many calls deep to be read.

Whatever is taken from a table stands for that table, since it may be a view or an object in a cell. For example,
``table["weight"].values[ids]`` only reads. ``table.loc[index] = row`` and ``table.at[index, "tags"].append(tag)``
write to the table, and so may any method that is not listed here. The properties and methods that a user's subclass
defines are read as well.
"""

from __future__ import annotations

from types import FunctionType

from wavelet.engine.runner.effects.writes.values import CallArguments, Existing, Value
from wavelet.safety.state.user_code import is_installed

_READING_METHODS = frozenset(
    {
        *("astype", "copy", "get", "get_indexer", "get_loc", "head", "isin", "reindex", "tail", "take"),
        *("item", "items", "iterrows", "itertuples", "keys", "to_dict", "to_list", "to_numpy", "tolist"),
        *("all", "any", "count", "isna", "max", "mean", "median", "min", "notna", "nunique", "std", "sum", "unique"),
        *("fillna", "flatten", "ravel", "reshape", "round", "squeeze"),
        *("endswith", "lower", "split", "startswith", "strip"),  # of the text in a cell
    }
)
"""None of these gets a function, to which it would pass a part of the table."""
LOOKUP_METHODS = "__getitem__", "__getattr__", "__iter__"
"""Any lookup may run these. For example, pandas turns ``table.weight`` into ``table["weight"]``."""


def is_table(value: Value) -> bool:
    """Whether a value is a ``DataFrame`` or a ``Series``, or has their indexer ``loc``, as xarray's classes do."""
    classes = value.kind.__mro__ if isinstance(value, Existing) else ()
    return any("loc" in vars(base) and is_installed(base) for base in classes)


def has_method(table: Existing, name: str) -> bool:
    """Whether an attribute of a table is a method, and not a column or a property."""
    return any(type(vars(base).get(name)) is FunctionType for base in table.kind.__mro__)


def only_reads(method: str, arguments: CallArguments) -> bool:
    """Whether a call of a method leaves a table unchanged. Unpacked arguments may hold any keyword."""
    may_be_in_place = bool(arguments.rest) or any(keyword == "inplace" for keyword, _ in arguments.keywords)
    return method in _READING_METHODS and not may_be_in_place
