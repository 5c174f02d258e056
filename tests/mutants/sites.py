"""Finding in the syntax trees of the default path where it refuses to split, skip or rewrite a batch."""

import ast
from typing import NamedTuple

from .mutant import PACKAGE, ROOT, source_of

DEFAULT_PATH = (
    "batch/*.py",
    "safety/checks/*.py",
    "safety/state/*.py",
    "optimizations/kernels/*.py",
    "optimizations/microbatches/*.py",
    "waves/overlap/*.py",
    "optimizations/skipping/*.py",
    "model/graph.py",
    "optimizations/ledger.py",
    "model/outputs.py",
    "waves/weight_gradients.py",
    "engine/runner/**/*.py",
    "engine/synchronous/**/*.py",
    "engine/optimizers/optimizer_step.py",
)
_BASE_ERRORS = {"Refused"}
"""The exceptions that make the runner repeat a batch in another way."""
_REFUSING_CALLS = (
    "ledger.stop",
    "ledger.note",
    "ledger.note_read",
    "ledger.forgo",
    "Split.whole",
    "BatchChoice.plain",
    "BatchChoice.shortcut",
    "._refuse_change",
    "self._fail",
)
_REQUIRING_CALLS = ("require_", "_require_")
"""The prefixes of the functions that refuse unless a condition holds."""


class Site(NamedTuple):
    """A refusal.

    Args:
        file, line, code: where it is, and how it begins.
        lines: its own, and those of the condition directly above it. A change to either disables it.
    """

    file: str
    line: int
    code: str
    lines: frozenset[int]

    def is_touched_by(self, entry):
        """Whether the snippet of a mutant or of an exemption lies at this site."""
        return entry.file == self.file and bool(self.lines & lines_of(entry))


def lines_of(entry):
    """Return the numbers of the lines that an entry's snippet spans; none if it does not occur."""
    before, found, _ = source_of(entry.file).partition(entry.snippet)
    first = before.count("\n") + 1
    return set(range(first, first + found.rstrip("\n").count("\n") + 1)) if found else set()


def refusal_sites():
    """Return the sites of all files of the default path."""
    package = ROOT / PACKAGE
    files = sorted(path.relative_to(package).as_posix() for pattern in DEFAULT_PATH for path in package.glob(pattern))
    trees = {file: ast.parse(source_of(file)) for file in files}
    errors = _refusing_errors(trees.values())
    return [site for file, tree in trees.items() for site in sites_in(file, tree, errors)]


def sites_in(file, tree, errors):
    """Yield the sites of one file, given the names of the exceptions that refuse."""
    conditions = {
        statement: node.test for node in ast.walk(tree) if isinstance(node, ast.If) for statement in node.body
    }
    for node in _statements_and_headers(tree):
        if _raises(node, errors) or any(map(_refuses, ast.walk(node))):
            spans = (node, conditions.get(node, node))
            lines = frozenset(line for span in spans for line in range(span.lineno, span.end_lineno + 1))
            yield Site(file, node.lineno, ast.unparse(node), lines)


def _statements_and_headers(tree):
    """Yield the simple statements, and the expressions that head a ``with`` or an ``if``."""
    for node in ast.walk(tree):
        if isinstance(node, ast.withitem):
            yield node.context_expr
        elif isinstance(node, ast.If):
            yield node.test
        elif isinstance(node, ast.stmt) and not hasattr(node, "body"):
            yield node


def _refusing_errors(trees):
    classes = [node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.ClassDef)]
    errors = set(_BASE_ERRORS)
    while subclasses := {node.name for node in classes if errors & set(map(ast.unparse, node.bases))} - errors:
        errors |= subclasses
    return errors


def _raises(statement, errors):
    """An exception or a class that is held in a variable counts too, since it may be one of ``errors``."""
    if not isinstance(statement, ast.Raise) or statement.exc is None:
        return False
    raised = statement.exc.func if isinstance(statement.exc, ast.Call) else statement.exc
    if isinstance(raised, ast.Name) and raised.id.islower():
        return True
    return any(isinstance(node, ast.Name) and node.id in errors for node in ast.walk(raised))


def _refuses(node):
    """Whether a node names a refusing function, which may be called there or handed on."""
    if not isinstance(node, (ast.Name, ast.Attribute)):
        return False
    path = ast.unparse(node)
    return f".{path}".endswith(_REFUSING_CALLS) or (
        path.rpartition(".")[2].startswith(_REQUIRING_CALLS) and not path.endswith("require_backward_grad_sync")
    )
