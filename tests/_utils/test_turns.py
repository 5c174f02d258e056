"""The round loop and its statistics."""

import pytest

from wavelet._utils.turns import RunFailed, Spread, speedups, take_turns
from wavelet.tools.bench import scripts


def test_every_system_takes_every_place():
    calls, sizes = [], []

    def measure(system, number):
        calls.append(system)
        return None if (system, number) == ("c", 2) else number

    found = take_turns("abc", 3, measure, after_round=lambda results: sizes.append(len(results["a"])))
    assert "".join(calls) == "abcbcacab"
    assert found == {"a": [0, 1, 2], "b": [0, 1, 2], "c": [0, 1]}
    assert sizes == [1, 2, 3]


def failing(which):
    def measure(system, number):
        if (system, number) == (which, 1):
            raise RunFailed("out of memory")
        return number

    return measure


def test_a_system_that_fails_takes_no_further_turns():
    failures = {}
    assert take_turns("ab", 3, failing("b"), failures=failures) == {"a": [0, 1, 2], "b": [0]}
    assert {system: why.reason for system, why in failures.items()} == {"b": "out of memory"}


@pytest.mark.parametrize(("which", "failures"), [("a", {}), ("b", None)])
def test_a_failure_that_cannot_be_recorded_is_raised(which, failures):
    with pytest.raises(RunFailed, match="out of memory"):
        take_turns("ab", 3, failing(which), failures=failures)


def test_ratios_pair_the_rounds_that_both_have_run():
    ratios = speedups([1, 4, 2], over=[4, 4, 6, 100])
    assert Spread.of(ratios) == (3, 1, 4)
    assert scripts.spread(ratios, ".1f") == "3.0 (1.0–4.0)"
