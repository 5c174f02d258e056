"""Each test is in exactly one tier or left to ``make test-all``, and a run records the durations of its tier."""

import json
from types import SimpleNamespace

import pytest

from . import durations, plugin

TESTS = """
import pytest

@pytest.mark.ci_cases({patterns})
@pytest.mark.parametrize("family", ["bert", "gpt2", "gptj", "t5"])
def test_families(family): ...

@pytest.mark.only_in_test_all("it repeats the others on more ranks")
def test_four_ranks(): ...

def test_combinations(every_nth, request):
    assert every_nth(2, "abc") == list("ac" if request.config.getoption("tier") else "abc")
"""
IN_CI = {"test_families[gpt2]", "test_families[gptj]", "test_families[t5]", "test_combinations"}


@pytest.fixture
def run(pytester, monkeypatch, tmp_path):
    """Returns a function that runs `TESTS`, given the entries of the first tier."""
    monkeypatch.setattr(plugin, "FIRST_TIER", tmp_path / "first_tier.txt")
    monkeypatch.setattr(durations, "FOLDER", tmp_path)
    pytester.makeini("[pytest]\nmarkers =\n  ci_cases\n  only_in_test_all")

    def run(*options, first=(), patterns='"gpt*", "t5"', more=""):
        plugin.FIRST_TIER.write_text("\n".join(["# A comment", "", *first]))
        pytester.makepyfile(test_it=TESTS.format(patterns=patterns) + more)
        return pytester.inline_run("--disable-plugin-autoload", *options, plugins=[plugin])

    return run


def passed(result):
    assert result.ret in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)
    return {report.nodeid.removeprefix("test_it.py::") for report in result.listoutcomes()[0]}


@pytest.mark.parametrize(
    ("entry", "wanted"),
    [
        ("test_it.py", IN_CI),
        ("test_it.py::test_families", IN_CI - {"test_combinations"}),
        ("test_it.py::test_families[t5]", {"test_families[t5]"}),
        ("test_it.py::test_families[bert]", {"test_families[bert]"}),
    ],
)
def test_the_second_tier_has_all_of_ci_that_the_first_lacks(run, entry, wanted):
    assert passed(run("--tier=first", first=[entry])) == wanted
    assert passed(run("--tier=second", first=[entry])) == IN_CI - wanted
    assert passed(run("--tier=both", first=[entry])) == IN_CI | wanted


def test_the_test_of_a_mutant_can_move_to_the_second_tier(run, monkeypatch):
    test = "test_it.py::test_families[bert]"
    monkeypatch.setattr(plugin, "MUTANTS", [SimpleNamespace(test=test)])
    assert passed(run("--tier=first")) == {"test_families[bert]"}
    assert not passed(run("--tier=first", first=[f"!{test}"]))
    assert passed(run("--tier=second", first=[f"!{test}"])) == IN_CI | {"test_families[bert]"}


def test_without_a_tier_all_cases_run(run):
    assert passed(run()) == IN_CI | {"test_families[bert]", "test_four_ranks"}


def test_one_case_can_be_run_in_its_tier(run):
    assert passed(run("--tier=second", "test_it.py::test_families[t5]")) == {"test_families[t5]"}


@pytest.mark.parametrize("patterns", ['"gpt*", "llama"', ""])
def test_no_case_is_lost_by_a_stale_name_or_by_none(run, patterns):
    assert run("--tier=both", patterns=patterns).ret == pytest.ExitCode.USAGE_ERROR


def test_a_whole_tier_replaces_its_record_and_some_tests_renew_only_theirs(run):
    record = durations.FOLDER / "second.json"
    record.write_text(json.dumps({"seconds": {"gone": 1.0}}))
    run("--tier=second", "--record-durations", "-k", "combinations")
    assert set(durations.read_durations("second")) == {"gone", "test_it.py::test_combinations"}
    run("--tier=second", "--record-durations")
    assert set(durations.read_durations("second")) == {f"test_it.py::{name}" for name in IN_CI}


def test_a_test_that_fails_and_a_run_without_a_tier_are_not_recorded(run):
    assert run("--record-durations").ret == pytest.ExitCode.USAGE_ERROR
    assert run("--tier=second", "--record-durations", more="def test_failing(): assert False").countoutcomes()[2] == 1
    assert set(durations.read_durations("second")) == {f"test_it.py::{name}" for name in IN_CI}
