"""Finds the syntax tree of a function. Bytecode would serve without a file, but changes with each version of Python."""

from __future__ import annotations

import ast
import linecache
import warnings
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType, FunctionType
from typing import TypeAlias

Definition: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
_MAX_REMEMBERED = 512
"""How many trees are kept. A model of the user's own may need a few for each of its classes."""


def definitions_of(function: FunctionType) -> list[Definition]:
    """Return the definition of a function, or of all lambdas on its line.

    The list is empty if there is no source, or if the file has been edited since Python read it.
    """
    code = function.__code__
    linecache.lazycache(code.co_filename, function.__globals__)
    return _definitions_of(code, code.co_filename)


def names_of(code: CodeType) -> Iterator[str]:
    """Yield the globals and attributes that a function and its nested functions name."""
    return (name for nested in nested_in(code) for name in nested.co_names)


def nested_in(code: CodeType) -> Iterator[CodeType]:
    """Yield a function's code, and that of the functions and comprehensions inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_in(constant)


@lru_cache(maxsize=_MAX_REMEMBERED)
def _definitions_of(code: CodeType, file: str) -> list[Definition]:
    """``file`` is a part of the cache's key, since equal code in two files compares equal."""
    lines = linecache.getlines(file)
    first = code.co_firstlineno
    if first > len(lines):
        return []
    block = _block_of(code, lines)
    # Python adds names with two underscores, and mangles others.
    if not all(name in block for name in names_of(code) if "__" not in name):
        return []
    # A large file takes a tenth of a second to parse. But a lambda may begin in the middle of a statement.
    opening = "if True:\n" if block[:1].isspace() else "\n"
    alone = "\n" * (first - 2) + opening + block if first > 1 else block
    return _find(code, alone) or _find(code, "".join(lines))


def _block_of(code: CodeType, lines: list[str]) -> str:
    """Return a function's lines. Closing brackets and strings may follow the last one that has an instruction."""
    first = code.co_firstlineno
    last = max(line or first for nested in nested_in(code) for _, _, line in nested.co_lines())
    indentation = len(lines[first - 1]) - len(lines[first - 1].lstrip())
    while last < len(lines) and not lines[last][: indentation + 1].strip():
        last += 1
    return "".join(lines[first - 1 : last])


def _find(code: CodeType, source: str) -> list[Definition]:
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python has given its warnings about the file already
            tree = ast.parse(source)
    except (SyntaxError, ValueError):
        return []
    definitions: list[Definition] = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Lambda) and (code.co_name, code.co_firstlineno) == ("<lambda>", node.lineno):
            definitions.append(node)
        elif isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)) and node.name == code.co_name:
            start = node.decorator_list[0] if node.decorator_list else node
            if start.lineno == code.co_firstlineno:
                return [node]
    return definitions
