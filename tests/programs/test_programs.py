"""A sample of the random programs. ``python -m tests.programs 0 2000`` runs many more."""

import pytest

from . import runs
from .runs import compare_through


def assert_most_are_fast(outcomes):
    assert outcomes.count("fast") + outcomes.count("overlapped") >= len(outcomes) / 2


def test_every_step_is_the_plain_loops_and_most_programs_take_a_fast_path(large_models, every_nth):
    assert_most_are_fast([compare_through("own_loop", seed) for seed in every_nth(3, range(36))])


@pytest.mark.parametrize(
    ("front_end", "seed"),
    [
        pytest.param("trainer", 69, id="state in the Trainer"),
        pytest.param("lightning", 146, id="state in Lightning"),
        pytest.param("accelerate", 3, id="state in Accelerate"),
        pytest.param("own_loop", 392, id="frozen queries as wide as a text"),
    ],
)
def test_so_it_is_in_programs_that_version_0_4_0_gets_wrong(front_end, seed, large_models):
    assert_most_are_fast([compare_through(front_end, seed)])


@pytest.mark.parametrize("front_end", ["trainer", "lightning", "accelerate", "evaluation", "launcher"])
def test_so_it_is_through_each_tool(front_end, large_models, every_nth):
    assert_most_are_fast([compare_through(front_end, seed) for seed in every_nth(3, range(1, 37))])


def test_so_it_is_when_a_budget_meets_a_new_path(large_models):
    assert compare_through("own_loop", 1066) != "refused"


def test_a_contrastive_term_without_a_gradient_is_not_split_to_fit_a_tight_budget(large_models):
    assert compare_through("own_loop", 996) == "refused"


@pytest.mark.parametrize("front_end", ["trainer", "lightning", "accelerate"])
def test_so_it_is_with_the_fast_convolutions(front_end, large_models, monkeypatch):
    monkeypatch.setattr(runs, "outcome_of", lambda schedules: schedules[-1].rewritten)
    assert "fast convolutions" in compare_through(front_end, 190)


def test_a_plain_loop_has_the_same_steps_with_optimize_and_many_programs_skip(large_models, every_nth):
    outcomes = [compare_through("optimize", seed) for seed in every_nth(4, range(160))]
    with_text = [outcome for outcome in outcomes if outcome != "no text"]
    assert outcomes.count("skipped") >= len(with_text) / 5
    assert any("replayed" in outcome for outcome in with_text)


@pytest.mark.parametrize("seed", [7, 23], ids=["float32", "float64"])
def test_so_it_has_if_a_waiting_output_layer_ran_with_swapped_weights(seed, large_models):
    assert compare_through("optimize", seed) != "no text"
