"""Compares plans for partial synchronization with an exhaustive search over a few layers."""

from itertools import chain, product

import numpy
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from wavelet.exchange.partial_sync import partial_sync, ranges

counts = st.integers(0, 6)
"""Small whole numbers, so that sums are exact and layers often tie or just fit."""

MANY = settings(max_examples=120, deadline=None, derandomize=True)


def own_layers(plan):
    return [sorted(set(sent) - set(extra)) for sent, extra in zip(plan.assignment, plan.extra, strict=True)]


def random_layers(seed, num_layers):
    return numpy.random.default_rng(seed).lognormal(0, 1, num_layers).tolist()


@MANY
@given(st.lists(counts, min_size=1, max_size=7), st.integers(1, 3))
def test_no_iteration_sends_longer_than_grahams_bound(sending, period):
    plan = partial_sync(0.0, sending, period, fill=False)
    assert sorted(chain(*plan.assignment)) == list(range(len(sending)))
    divisions = product(range(period), repeat=len(sending))
    longest = (
        max(sum(s for s, part in zip(sending, each, strict=True) if part == own) for own in range(period))
        for each in divisions
    )
    assert max(plan.sent_seconds) <= (4 / 3 - 1 / (3 * period)) * min(longest)


@MANY
@given(counts, st.lists(counts, min_size=1, max_size=8), st.integers(1, 4))
def test_filling_costs_nothing_and_leaves_no_room(seconds, sending, period):
    plain, plan = (partial_sync(float(seconds), sending, period, fill=fill) for fill in (False, True))
    assert own_layers(plan) == [list(layers) for layers in plain.assignment]
    assert plan.waits == plain.waits == tuple(max(0.0, sum(sending[n] for n in p) - seconds) for p in plain.assignment)
    for layers, busy in zip(plan.assignment, plan.sent_seconds, strict=True):
        assert list(layers) == sorted(set(layers))
        assert all(busy + sending[layer] > seconds for layer in set(range(len(sending))) - set(layers))


def test_filling_prefers_what_drifted_apart_for_long_and_would_go_on_to():
    """Two layers fit beside each iteration: all of them go every other time, though the first were the first again."""
    plan = partial_sync(8.0, [4.0] * 4, 8)
    assert own_layers(plan) == [[0], [1], [2], [3], [], [], [], []]
    for one, next_one in zip(plan.assignment[4:], plan.assignment[5:], strict=False):
        assert {*one, *next_one} == {0, 1, 2, 3}


def test_even_and_the_same_each_time():
    assert [len(layers) for layers in partial_sync(100.0, [1.0] * 12, 4, fill=False).assignment] == [3, 3, 3, 3]
    assert [len(layers) for layers in partial_sync(6.0, [1.0] * 12, 4).assignment] == [6, 6, 6, 6]
    layers = random_layers(0, 64)
    assert partial_sync(3.0, layers, 10) == partial_sync(3.0, layers, 10)


def test_period_1_sends_everything():
    plan = partial_sync(6.0, [4.0, 5.0, 6.0], 1)
    assert (plan.assignment, plan.waits) == (((0, 1, 2),), (9.0,))


def test_more_iterations_than_layers():
    plan = partial_sync(2.0, [1.0, 5.0], 5)
    assert sorted(plan.assignment) == [(0,), (0,), (0,), (0,), (1,)], "layer 0 wherever it fits"


@pytest.mark.parametrize("unit", [0.0, 5e-324, 1e-300, 1e290])
def test_no_time_and_much_time(unit):
    plan = partial_sync(unit * 3, [unit, unit * 4, 0.0, unit * 7], 2)
    assert sum(plan.waits) == pytest.approx(unit * 6, rel=1e-9, abs=0)
    assert str(plan)


def test_what_is_printed():
    lines = str(partial_sync(4.0, [1.0, 1.0, 6.0, 1.0], 2)).splitlines()
    rows = {cells[0]: cells[1:] for line in lines if (cells := line.split()) and cells[0].isdigit()}
    assert rows == {"0": ["0-1,", "3", "3000", "0"], "1": ["2", "6000", "2000"]}


@pytest.mark.parametrize("period", [1, 7, 50, 400])
def test_many_layers_are_80_wide(period):
    lines = str(partial_sync(30.0, random_layers(1, 300), period)).splitlines()
    assert max(map(len, lines)) <= 80
    assert sum(line.lstrip()[:1].isdigit() for line in lines) <= period


def test_ranges():
    assert ranges([], 10) == ""
    assert ranges([0, 1, 2, 5, 7, 8], 20) == "0–2, 5, 7–8"
    assert ranges([0, 1, 2, 5, 7, 8], 10) == "0–2, … (6)"
    assert ranges(range(300), 10) == "0–299"
