"""A sample of the random image programs. ``python -m tests.programs.images 0 1000`` runs many more."""

from contextlib import closing

import pytest

from tests.programs.front_ends import front_end_of

from .program import Program
from .worker import Worker


@pytest.fixture(scope="module")
def worker():
    with closing(Worker()) as started:
        yield started


@pytest.mark.parametrize(
    ("seed", "stages"),
    [
        pytest.param(2769, ["frozen", "GroupNorm"], id="GroupNorm behind frozen layers"),
        pytest.param(1029, ["first images", "tokens", "BatchNorm"], id="BatchNorm of one small map"),
        pytest.param(7247, ["checkpoint", "dropout in place", "contiguous"], id="checkpointed dropout"),
        pytest.param(5480, ["reentrant checkpoint", "dropout in place"], id="dropout in a reentrant checkpoint"),
        pytest.param(3398, ["torch.uint8 mask from ones_like, written through flatten"], id="flattened mask"),
    ],
)
def test_programs_that_version_0_5_0_gets_wrong_are_right_with_the_kernels(seed, stages, worker):
    assert all(Program.of(seed).has_any({stage}) for stage in stages), "the generator has changed: find a new seed"
    outcome = worker.compare_through(front_end_of(seed), seed)
    assert not outcome.failure, outcome.details
    assert not outcome.warning
    assert outcome.keeps_kernels, outcome.reason


def test_no_program_differs_without_a_warning_and_most_keep_the_kernels(worker):
    outcomes = {seed: worker.compare_through(front_end_of(seed), seed) for seed in range(36)}
    assert not {seed: outcome.details for seed, outcome in outcomes.items() if outcome.is_wrong}
    slow = {seed: outcome.reason for seed, outcome in outcomes.items() if not outcome.keeps_kernels}
    assert len(slow) <= len(outcomes) / 5, slow  # one in ten is allowed among many, and a sample this small varies


def test_no_program_differs_under_optimize_and_all_keep_the_kernels(worker):
    outcomes = {seed: worker.compare_through("optimize", seed) for seed in (*range(20), 341, 453, 6016)}
    assert not {seed: outcome.details for seed, outcome in outcomes.items() if outcome.failure}
    assert not {seed: outcome.reason for seed, outcome in outcomes.items() if not outcome.keeps_kernels}


def test_no_evaluation_differs_and_most_keep_the_kernels(worker):
    outcomes = {seed: worker.compare_through("evaluation", seed) for seed in range(16)}
    assert not {seed: outcome.details for seed, outcome in outcomes.items() if outcome.failure}
    assert sum(outcome.keeps_kernels for outcome in outcomes.values()) > len(outcomes) / 2
