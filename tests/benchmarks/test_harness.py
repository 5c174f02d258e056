"""The workers and the result files of the benchmark scripts."""

import json
import os
import runpy
import sys
from pathlib import Path

import pytest

from wavelet.tools.bench.launch import Workers

sys.path.insert(0, str(Path(__file__).parents[2] / "benchmarks"))

from helpers import harness

SCRIPT = """
import os
from wavelet.tools.bench.launch import pause

def count(start):
    print("a script may print")
    for number in range(2):
        pause("round", number=start + number, process=os.getpid())
    return os.environ["GIVEN"]

def divide(by):
    return 6 / by
"""


@pytest.fixture
def script(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    return runpy.run_path(str(tmp_path / "script.py"))


def test_the_ranks_of_a_script_take_their_turns_together(script):
    launches = [harness.launch_of(script["count"], {**os.environ, "GIVEN": str(n)}, start=n) for n in (10, 20)]
    with Workers(launches) as workers:
        assert [event["number"] for event in workers.receive()] == [10, 20]
        assert [event["number"] for event in workers.turn()] == [11, 21]
        assert [event["value"] for event in workers.turn()] == ["10", "20"]


@pytest.mark.skipif(os.name != "posix", reason="signals")
def test_a_paused_worker_ends_with_its_context(script):
    with Workers([harness.launch_of(script["count"], os.environ, start=0)]) as workers:
        (event,) = workers.receive()
    with pytest.raises(ProcessLookupError):
        os.kill(event["process"], 0)


def test_a_call_returns_its_value_or_ends_the_script_with_the_traceback(script):
    assert harness.call(script["divide"], os.environ, by=2) == 3
    with pytest.raises(SystemExit, match=r"(?s)in divide.*A worker failed: ZeroDivisionError"):
        harness.run_script(lambda: harness.call(script["divide"], os.environ, by=0))


def test_a_case_replaces_only_itself(tmp_path, monkeypatch):
    path = tmp_path / "results.json"
    path.write_text(json.dumps({"versions": "old", "cases": {"first": {"speed": 1}, "second": {"speed": 2}}}))
    monkeypatch.setattr(harness, "provenance", lambda: {"versions": "new"})
    harness.store_case(path, "first", {"speed": 3})
    assert harness.read_cases(path) == {"first": {"speed": 3, "versions": "new"}, "second": {"speed": 2}}
    assert harness.read_results(path)["versions"] == "old", "the second case has no other"
    monkeypatch.setattr(harness, "provenance", lambda: {"versions": "newer"})
    harness.store_case(path, "second", {"speed": 4})
    assert [case["versions"] for case in harness.read_cases(path).values()] == ["new", "newer"]
    assert "versions" not in harness.read_results(path)
