"""A sample of the random programs. ``python -m tests.programs 0 2000`` runs many more."""

import pytest

from .runs import compare_through


def assert_most_are_fast(outcomes):
    assert outcomes.count("fast") + outcomes.count("overlapped") >= len(outcomes) / 2


def test_every_step_is_the_plain_loops_and_most_programs_take_a_fast_path(large_models, every_nth):
    assert_most_are_fast([compare_through("own_loop", seed) for seed in every_nth(3, range(36))])


@pytest.mark.parametrize("front_end", ["trainer", "lightning", "accelerate"])
def test_so_it_is_through_each_tool(front_end, large_models, every_nth):
    assert_most_are_fast([compare_through(front_end, seed) for seed in every_nth(3, range(1, 37))])
