"""The table of mutants fits the source and the tests."""

import sys
from collections import Counter

import pytest

from tests.support.processes import completed

from .mutant import ROOT, Mutant, source_of
from .table import MUTANTS
from .validity import defect_of


def test_each_mutant_has_its_own_name():
    assert not [name for name, count in Counter(mutant.name for mutant in MUTANTS).items() if count > 1]


def test_each_snippet_occurs_once():
    counts = {entry: source_of(entry.file).count(entry.snippet) for entry in MUTANTS}
    wrong = [f"{count} times in {entry.file}: {entry.snippet!r}" for entry, count in counts.items() if count != 1]
    assert not wrong, "\n".join(["Update tests/mutants/table. These snippets occur", *wrong])


def test_each_mutant_is_valid_code():
    assert not {mutant.name: defect for mutant in MUTANTS if (defect := defect_of(mutant))}


def collect(tests):
    sys.exit(pytest.main(["--collect-only", "-p", "no:cacheprovider", *tests]))


def test_each_named_test_exists():
    """Only pytest knows the ids of parameters. It fails for any id that it does not find."""
    process = completed(collect, sorted({mutant.test for mutant in MUTANTS}), cwd=ROOT)
    assert process.returncode == 0, process.stderr or process.stdout


@pytest.mark.parametrize(
    ("snippet", "replacement", "defect"),
    [
        ("no such text", "", "occurs 0 times"),
        ("class Graph:", "class Graph", "expected ':'"),
        ("class Graph:", "class Graph:", "changes nothing"),
        ("class Graph:", "class Graph(Missing):", "undefined name Missing"),
    ],
)
def test_a_mutant_that_is_broken_code_is_not_run(snippet, replacement, defect):
    assert defect in defect_of(Mutant("example", "model/graph.py", snippet, replacement, ""))
