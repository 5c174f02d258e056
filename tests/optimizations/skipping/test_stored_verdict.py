"""A resumed run checks for skipping, and retries its kernels, when an uninterrupted run would."""

from wavelet.optimizations.skipping.verdict import SkipVerdict
from wavelet.safety.checks.history import CheckSchedule


def test_inconclusive_checks_and_retries_of_the_kernels_are_stored_apart():
    verdict = SkipVerdict(CheckSchedule(num_inconclusive=3), num_retries=1)
    assert SkipVerdict.from_state(verdict.state_dict()) == verdict
