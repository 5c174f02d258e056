"""`make bench-all` covers every script and every strategy, and resumes where it stopped."""

import re
import sys
from pathlib import Path

import pytest

from wavelet.exchange.parsing import KINDS, complete_choice_of
from wavelet.jobs import suite

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))

import sections
from multi_rank.slow_networks.run import CASES
from speed.images.run import CASES as IMAGE_JOBS
from speed.text.run import CASES as TEXT_JOBS

SCRIPT = """
import pathlib, sys
data, name = pathlib.Path(sys.argv[1]), sys.argv[2]
with (data / "ran").open("a") as file:
    print(name, file=file)
sys.exit((data / name).exists())
"""
"""Notes that it ran, and fails if the data has a file of its section's name."""


def cases_of(group):
    commands = (sections.SECTIONS[name] for name in sections.select([group]))
    return sorted(case for command in commands for case in command.partition("--cases")[2].split())


def test_every_script_has_a_section():
    scripts = {path.parent.name for path in sections.ROOT.glob("benchmarks/*/*/run.py")}
    used = {Path(command.split()[0]).parent.name for command in sections.SECTIONS.values()}
    assert scripts
    assert scripts <= used


def test_the_index_lists_every_measurement():
    root = sections.ROOT / "benchmarks"
    files = [*root.glob("*/*/run.py"), *root.glob("*/*/results.json")]
    listed = re.findall(r"^\| `(\S+)`", (root / "README.md").read_text("utf-8"), re.MULTILINE)
    assert {root / folder for folder in listed} == {file.parent for file in files}


def test_every_job_and_every_strategy_runs():
    assert cases_of("text") == sorted(TEXT_JOBS)
    assert {*suite.BENCHMARK, *suite.LONG} <= {*TEXT_JOBS, *IMAGE_JOBS} <= {*cases_of("text"), *cases_of("images")}
    assert cases_of("slow_networks") == sorted(CASES)
    assert {complete_choice_of(case.exchange).func for case in CASES.values() if case.exchange} == set(KINDS)


def test_only_unfinished_or_repeated_sections_run(tmp_path, monkeypatch):
    monkeypatch.setattr(sections, "ROOT", tmp_path)
    monkeypatch.setattr(sections, "LOGS", tmp_path / "logs")
    monkeypatch.setattr(sections, "SECTIONS", {name: f"script.py DATA {name}" for name in ("a-1", "a-2", "ab")})
    (tmp_path / "script.py").write_text(SCRIPT)
    data = tmp_path / "my data"
    data.mkdir()

    def ran():
        names = (data / "ran").read_text().split()
        (data / "ran").unlink()
        return names

    (data / "a-2").touch()
    with pytest.raises(SystemExit, match=r"failed: a-2\."):
        sections.main([str(data)])
    assert ran() == ["a-1", "a-2", "ab"]
    (data / "a-2").unlink()
    sections.main([str(data)])
    assert ran() == ["a-2"]
    sections.main([str(data), "a", "--again"])
    assert ran() == ["a-1", "a-2"]
    with pytest.raises(SystemExit, match="There is no section b"):
        sections.main([str(data), "b"])


def test_a_section_runs_only_once_the_package_that_it_needs_imports(tmp_path, monkeypatch, capsys):
    assert set(sections.NEEDED_PACKAGES) <= set(sections.SECTIONS)
    monkeypatch.setattr(sections, "ROOT", tmp_path)
    monkeypatch.setattr(sections, "LOGS", tmp_path / "logs")
    monkeypatch.setattr(sections, "SECTIONS", {name: f"script.py DATA {name}" for name in ("a", "b")})
    monkeypatch.setattr(sections, "NEEDED_PACKAGES", {"a": "pictures"})
    (tmp_path / "script.py").write_text(SCRIPT)

    (tmp_path / "pictures.py").write_text("raise RuntimeError('built for another torch')")
    with pytest.raises(SystemExit, match=r"failed: a\."):
        sections.main([str(tmp_path)])
    assert "a cannot run. Install the pictures" in capsys.readouterr().out
    assert (tmp_path / "ran").read_text().split() == ["b"]

    (tmp_path / "pictures.py").write_text("")
    sections.main([str(tmp_path)])
    assert (tmp_path / "ran").read_text().split() == ["b", "a"]
