"""Temporarily replaces an object's attributes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def replaced_attributes(owner: object, /, **values: Any) -> Iterator[None]:
    """Give an object other attributes for a while. Its ``__setattr__`` is bypassed, so a module registers nothing."""
    before = {name: vars(owner)[name] for name in values if name in vars(owner)}
    vars(owner).update(values)
    try:
        yield
    finally:
        for name in values:
            vars(owner).pop(name, None)
        vars(owner).update(before)
