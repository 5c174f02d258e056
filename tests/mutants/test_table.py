"""The table of mutants fits the source and the tests, and leaves out no refusal of the default path."""

import ast
import sys
from collections import Counter

import pytest

from tests.support.processes import completed

from .mutant import ROOT, Mutant, source_of
from .sites import refusal_sites, sites_in
from .table import EXEMPTIONS, MUTANTS
from .validity import defect_of


@pytest.fixture(scope="module")
def sites():
    return refusal_sites()


def test_each_mutant_has_its_own_name():
    assert not [name for name, count in Counter(mutant.name for mutant in MUTANTS).items() if count > 1]


def test_each_snippet_occurs_once():
    counts = {entry: source_of(entry.file).count(entry.snippet) for entry in (*MUTANTS, *EXEMPTIONS)}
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


def test_each_refusal_site_has_a_mutant_or_an_exemption(sites):
    entries = (*MUTANTS, *EXEMPTIONS)
    missing = [f"{site.file}:{site.line}: {site.code}" for site in sites if not any(map(site.is_touched_by, entries))]
    assert not missing, "\n".join(["Add a mutant or an exemption to tests/mutants/table for", *missing])


def test_each_exemption_names_a_refusal_site(sites):
    assert not [entry for entry in EXEMPTIONS if not any(site.is_touched_by(entry) for site in sites)]


@pytest.mark.parametrize(
    ("code", "count"),
    [
        ("raise Refused('why')", 1),
        ("raise failure", 1),
        ("self._ledger.stop('why')", 1),
        ("alarms.add(is_used, partial(ledger.note, 'why'))", 1),
        ("with noticing(partial(self.ledger.forgo, 'why')): pass", 1),
        ("self._require_unshared(values)", 1),
        ("raise ValueError('why')", 0),
        ("self._reuse.stop()", 0),
    ],
)
def test_what_counts_as_a_refusal_site(code, count):
    assert len(list(sites_in("example.py", ast.parse(code), {"Refused"}))) == count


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
