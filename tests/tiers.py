"""The two tiers of the suite. ``make test`` passes ``--quick``; without that option all cases run.

A test whose parameters are model families, seeds or rank combinations may name the
cases that cover its mechanisms, as in ``@pytest.mark.quick_cases("bert-*", "llama-float32")``, and ``--quick`` then
leaves out its others. One that runs many combinations in a single set of ranks thins them out with `every_nth`.
``@pytest.mark.only_in_test_all(reason)`` is for a whole test that repeats what a quick one covers.
"""

from collections import defaultdict
from fnmatch import fnmatchcase

import pytest

from wavelet import Wavelet


def pytest_addoption(parser):
    parser.addoption("--quick", action="store_true", help="of a test with quick_cases, run only those")


@pytest.fixture
def every_nth(request):
    """Returns a function that lists cases: all of them, or with ``--quick`` the first and then each ``step``-th."""
    return lambda step, cases: list(cases)[:: step if request.config.getoption("quick") else 1]


@pytest.fixture
def audited_only_in_test_all(request, monkeypatch):
    """For tests of other things under a budget, where the audit's measurements would take half of the time."""
    if request.config.getoption("quick"):
        monkeypatch.setitem(Wavelet.__init__.__kwdefaults__, "audit", None)


@pytest.hookimpl(tryfirst=True)  # before -k and -m have removed cases
def pytest_collection_modifyitems(config, items):
    if not config.getoption("quick"):
        return
    cases = defaultdict(list)
    for item in items:
        if item.get_closest_marker("quick_cases"):
            cases[item.function].append(item)
    left_out = [item for of_one_test in cases.values() for item in _beyond_the_quick_ones(of_one_test)]
    left_out += [item for item in items if item.get_closest_marker("only_in_test_all")]
    config.hook.pytest_deselected(items=left_out)
    deselected = set(left_out)
    items[:] = [item for item in items if item not in deselected]


def _beyond_the_quick_ones(items):
    patterns, quick = items[0].get_closest_marker("quick_cases").args, set()
    if not patterns:
        raise pytest.UsageError(f"{items[0].originalname} must keep a quick case")
    for pattern in patterns:
        matching = {item for item in items if fnmatchcase(item.callspec.id, pattern)}
        if not matching:  # or renaming a case would drop it from CI unnoticed
            raise pytest.UsageError(f"{items[0].originalname} has no case {pattern!r}")
        quick |= matching
    return [item for item in items if item not in quick]
