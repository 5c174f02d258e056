"""The first tier stays within its time, as the recorded durations show. No clock is read."""

import pytest

from .durations import read_durations
from .plugin import entries_naming, first_tier_entries

MAX_SECONDS = 400
"""Most durations are from AMD EPYC cores. With this sum, the tier takes about five minutes on two slower Intel ones."""
RENEW = "run `make durations`, or `pytest --tier=first --record-durations` with the ids of some tests"


@pytest.fixture
def recorded(request):
    if request.config.getoption("record_durations"):
        pytest.skip("the record is being renewed")
    return read_durations("first")


def test_the_first_tier_is_within_its_limit(recorded):
    slowest = sorted(recorded, key=recorded.get, reverse=True)[:10]
    assert sum(recorded.values()) <= MAX_SECONDS, "\n".join(["Move tests to the second tier. The slowest:", *slowest])


def test_each_test_of_the_first_tier_has_a_duration(recorded, request):
    if request.config.getoption("tier") != "first":
        pytest.skip("only --tier=first collects that tier alone")
    missing = [item.nodeid for item in request.session.items if item.nodeid not in recorded]
    assert not missing, RENEW


def test_each_entry_of_the_first_tier_names_a_recorded_test(recorded):
    known = {entry for test in recorded for entry in entries_naming(test)}
    assert not first_tier_entries() - known, f"Correct first_tier.txt, or {RENEW}"
