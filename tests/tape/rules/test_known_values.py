"""Torch's other operators run on a lazy tensor of which every entry is known, and mostly without a replay."""

from unittest import mock

import pytest

from wavelet.tape.operators import dispatch, known_values

from .comparison import compare
from .known_operators import operators_on_known_values

NUM_CASES, NUM_GROUPS = 5, 4


@pytest.mark.parametrize("group", range(NUM_GROUPS))
def test_operators_without_a_rule_behave_as_in_torch(group):
    subjects = operators_on_known_values()[group::NUM_GROUPS]
    have_run = set()

    def run(call):
        result = known_values.run_on_known_values(call)
        if result is not known_values.NOT_RUN:
            have_run.add(call.func)
        return result

    with mock.patch.object(dispatch, "run_on_known_values", run):
        for subject in subjects:
            for seed in range(NUM_CASES):
                compare(subject, seed)
    assert len(subjects) > 100
    assert sum(subject.call in have_run for subject in subjects) > len(subjects) / 3
