"""The schedule says what overlaps under an asynchronous rule, and an option that has no effect gets a warning."""

import pytest

import wavelet
from tests.exchange import ranks
from tests.support.texts import Text, classify, schedule_as_large, texts

from .test_fast_path import assert_skip, train


def schedule_on_rank(rank, size):
    schedule_as_large()
    return train(Text(depth=1), classify, [texts()] * 2, update="neighbour")[1][-1]


@pytest.mark.distributed
def test_on_several_ranks_one_wave_computes_while_another_exchanges():
    schedule, _ = ranks.run(schedule_on_rank, 2)
    assert_skip([schedule])
    assert "exchanges and updates" in schedule.reason
    assert "a second wave: on" in schedule.explain()


def test_waves_that_take_turns_are_no_second_wave(large_models):
    _, schedules, _ = train(Text(depth=1), classify, [texts()], update="neighbour", microbatches=1, skip=True)
    assert_skip(schedules)
    (entry,) = (entry for entry in schedules[0].optimizations if entry.name == "a second wave")
    assert not entry.is_on
    assert "the waves take turns" in entry.cause


def test_a_second_wave_within_a_batch_is_told_apart_from_the_waves_of_the_rule(large_models):
    _, (schedule,), _ = train(Text(depth=1), classify, [texts()], update="neighbour", microbatches=4)
    assert "a second wave: on" in schedule.explain()
    assert "a second wave runs only within each batch" in schedule.reason


def test_skipping_that_a_budget_rules_out_gets_a_warning():
    with pytest.warns(wavelet.OptionWarning, match="skip=True has no effect.*with a budget"):
        train(Text(depth=1), classify, [texts()] * 3, update="neighbour", budget="1GiB", skip=True)
