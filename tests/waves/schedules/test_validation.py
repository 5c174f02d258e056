"""Every builder's schedules are valid, and each rule of the validator refuses a schedule that breaks it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wavelet.waves import schedules
from wavelet.waves.schedules import Action, Schedule, validate


@given(st.integers(1, 9), st.integers(1, 8), st.integers(2, 4), st.data())
def test_the_builders_keep_the_rules(microbatches, threads, waves, data):
    validate(schedules.serial(microbatches, threads), bounded=True)
    for tail in ("shared", "alone", "unchanged"):
        validate(schedules.tick_tock(microbatches + 1, threads, waves, tail), bounded=True)
    joined = data.draw(st.integers(1, microbatches))
    validate(schedules.layer_by_layer(microbatches, joined, threads, waves - 1))


def forward(microbatch, threads=1, **options):
    return Action("forward", microbatch, threads, **options)


def backward(microbatch, threads=1, **options):
    return Action("backward", microbatch, threads, **options)


def weights(microbatch, threads=1, wave=0):
    return Action("weights", microbatch, threads, wave)


FIRST = [forward(0), backward(0)]
BROKEN = {
    "has no thread": [*FIRST, forward(1, 0), backward(1)],
    "microbatch 1 has no backward": [*FIRST, forward(1)],
    "must run on the caller's thread": [*FIRST, forward(1, wave=0), backward(1)],
    "is beyond the 2 microbatches": [*FIRST, forward(1), backward(1), forward(2)],
    "the forward of microbatch 0 is next": [forward(1), backward(1), *FIRST],
    "is not listed after its forward": [*FIRST, backward(1), forward(1)],
    "the backward of microbatch 0 is next": [forward(0), forward(1), backward(1), backward(0)],
    "the backward of microbatch 1 is next": [*FIRST, forward(1), backward(1, joins=(0,))],
    "whose backward is not listed before it": [forward(0), forward(1, after=(0,)), backward(1, joins=(0,))],
    "another number of threads": [*FIRST, forward(1), weights(1, 2), backward(1)],
    "on the same wave": [*FIRST, forward(1), weights(1), backward(1, wave=0)],
    "needs a wave": [*FIRST, forward(1), weights(1, wave=None), backward(1)],
    "before its backward": [*FIRST, forward(1), backward(1), weights(1)],
}


@pytest.mark.parametrize("problem", BROKEN)
def test_a_broken_rule_is_named(problem):
    with pytest.raises(ValueError, match=f"the schedule 'mine' is invalid: .*{problem}"):
        validate(Schedule("mine", 2, 2, tuple(BROKEN[problem])))


def test_a_budget_allows_one_microbatch_for_each_wave():
    actions = [forward(0), backward(0, wave=0), forward(1), backward(1, wave=1), forward(2), backward(2)]
    validate(Schedule("eager", 3, 2, tuple(actions)))
    with pytest.raises(ValueError, match="has 3 microbatches in memory"):
        validate(Schedule("eager", 3, 2, tuple(actions)), bounded=True)
    actions[4] = forward(2, after=(0,))
    validate(Schedule("patient", 3, 2, tuple(actions)), bounded=True)
