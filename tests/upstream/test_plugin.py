"""The plugin excuses only what is listed. The other projects' tests themselves are not part of this suite."""

import re
import socket
from pathlib import Path
from types import SimpleNamespace

import pytest

from .__main__ import TESTS
from .wavelet_plugin import Outcomes, skip_before_network, tomllib


def test_a_failure_is_excused_only_for_its_test_and_its_error():
    outcomes = Outcomes([{"tests": ["a.py::all", "a.py::one[1]"], "error": "not called", "reason": "It is a mock."}])
    for test in ("a.py::all", "a.py::all[2]", "a.py::one[1]"):
        assert outcomes.reason_for(test, "AssertionError: not called") == "It is a mock."
        assert outcomes.reason_for(test, "AssertionError: the weights differ") is None
    for test in ("a.py::all_others", "a.py::one[2]"):
        assert outcomes.reason_for(test, "AssertionError: not called") is None


def test_a_run_in_which_wavelet_has_had_no_batch_fails():
    session = SimpleNamespace(exitstatus=0, config=SimpleNamespace(option=SimpleNamespace(wavelet="on")))
    Outcomes([]).pytest_sessionfinish(session)
    assert session.exitstatus == pytest.ExitCode.TESTS_FAILED


@pytest.mark.parametrize("event", ["socket.connect", "socket.getaddrinfo"])
def test_the_event_of_a_connection_skips_the_test(event):
    with pytest.raises(pytest.skip.Exception):
        skip_before_network(event, [SimpleNamespace(family=socket.AF_INET)])


def test_each_expected_difference_has_a_reason_and_an_error():
    expected = tomllib.loads(Path(__file__).with_name("expected.toml").read_text(encoding="utf-8"))
    assert expected.keys() <= TESTS.keys()
    for differences in expected.values():
        for difference in differences:
            assert difference.keys() == {"reason", "error", "tests"}
            assert not re.search(difference["error"], "AssertionError: ")
