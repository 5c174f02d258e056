"""Reads the signatures of users' code."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return a signature, even if its annotations have names that were imported only for a type checker."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)
