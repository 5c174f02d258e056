"""The tiers of the suite, which pytest's option ``--tier`` selects. Without that option all cases run.

1. The first tier is ``make test``: the tests that ``first_tier.txt`` lists, and each test that a mutant names
   unless that file excludes it.
2. The second tier has all other tests, so a new one lands there. CI runs both tiers.
3. Only ``make test-all`` runs the cases that repeat a mechanism for more model families, seeds or ranks. A test names
   those that stay in the tiers, as in ``@pytest.mark.ci_cases("bert-*", "llama-float32")``. One that runs many
   combinations in a single set of ranks thins them out with `every_nth`. ``@pytest.mark.only_in_test_all(reason)`` is
   for a whole test that repeats what another covers.
"""

from collections import defaultdict
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.mutants.table import MUTANTS

from .durations import Recorder

FIRST_TIER = Path(__file__).with_name("first_tier.txt")


def pytest_addoption(parser):
    parser.addoption("--tier", choices=["first", "second", "both"], help="run only this part of the suite")
    parser.addoption("--record-durations", action="store_true", help="renew the durations of the tier that runs")


def pytest_configure(config):
    is_worker = hasattr(config, "workerinput")  # which sends its reports to the main process
    if config.getoption("record_durations") and not is_worker:
        config.pluginmanager.register(Recorder(config))


@pytest.fixture
def every_nth(request):
    """Returns a function that lists cases: all of them, or in a tier the first and then each ``step``-th."""
    return lambda step, cases: list(cases)[:: step if request.config.getoption("tier") else 1]


def pytest_ignore_collect(collection_path, config):
    """The first tier need not import the files in which it has no test."""
    if config.getoption("tier") != "first" or not collection_path.match("test_*.py"):
        return None
    files = {config.rootpath / entry.partition("::")[0] for entry in first_tier_entries()}
    return None if collection_path in files else True


def first_tier_entries():
    """Return the ids that make up the first tier. Each names a file, a test with all its cases, or one case."""
    lines = map(str.strip, FIRST_TIER.read_text(encoding="utf-8").splitlines())
    listed = {line for line in lines if line and not line.startswith("#")}
    excluded = {line.removeprefix("!") for line in listed if line.startswith("!")}
    return ({line.removeprefix("!") for line in listed} | {mutant.test for mutant in MUTANTS}) - excluded


def entries_naming(test_id):
    """Return the ids of a case's file, of its test, and its own."""
    return {test_id.partition("::")[0], test_id.partition("[")[0], test_id}


@pytest.hookimpl(tryfirst=True)  # before -k and -m have removed cases
def pytest_collection_modifyitems(config, items):
    tier = config.getoption("tier")
    if tier is None:
        return
    entries = first_tier_entries()
    of_mutants = {mutant.test for mutant in MUTANTS}
    repeating = {item for item in _only_in_test_all(items) if item.nodeid not in of_mutants}

    def tier_of(item):
        if item.nodeid in entries:  # a case that is named by itself is needed, even if it repeats another
            return "first"
        if item in repeating:
            return None
        return "first" if entries_naming(item.nodeid) & entries else "second"

    selected = ("first", "second") if tier == "both" else (tier,)
    config.hook.pytest_deselected(items=[item for item in items if tier_of(item) not in selected])
    items[:] = [item for item in items if tier_of(item) in selected]


def _only_in_test_all(items):
    cases = defaultdict(list)
    for item in items:
        if item.get_closest_marker("ci_cases"):
            cases[item.function].append(item)
    further_cases = {item for of_one_test in cases.values() for item in _beyond_the_named_cases(of_one_test)}
    return further_cases | {item for item in items if item.get_closest_marker("only_in_test_all")}


def _beyond_the_named_cases(items):
    patterns = items[0].get_closest_marker("ci_cases").args
    if not patterns:
        raise pytest.UsageError(f"{items[0].originalname} must keep a case for CI")
    named = set()
    for pattern in patterns:
        matching = {item for item in items if fnmatchcase(item.callspec.id, pattern)}
        if not matching and not _is_narrowed(items[0]):  # or renaming a case would drop it from CI unnoticed
            raise pytest.UsageError(f"{items[0].originalname} has no case {pattern!r}")
        named |= matching
    return [item for item in items if item not in named]


def _is_narrowed(item):
    """Whether the command line names single cases of a test, so that the others were not collected."""
    return any(f"::{item.originalname}[" in argument for argument in item.config.args)
