"""Temporarily replaces an object's attributes."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def replaced_attributes(owner: object, /, **values: Any) -> Iterator[None]:
    """Set attributes of ``owner`` inside this context, and restore the previous attributes afterwards.

    This bypasses ``__setattr__``, so an ``nn.Module`` does not register the values as parameters or submodules.
    """
    before = {name: vars(owner)[name] for name in values if name in vars(owner)}
    vars(owner).update(values)
    try:
        yield
    finally:
        for name in values:
            vars(owner).pop(name, None)
        vars(owner).update(before)
