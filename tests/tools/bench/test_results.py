"""Every case of a result file names the commit that measured it."""

import json
import subprocess

from wavelet.tools.bench import scripts
from wavelet.tools.bench.provenance import has_changed_code


def test_a_case_replaces_only_itself(tmp_path, monkeypatch):
    path = tmp_path / "results.json"
    path.write_text(json.dumps({"versions": "old", "cases": {"first": {"speed": 1}, "second": {"speed": 2}}}))
    monkeypatch.setattr(scripts, "provenance", lambda: {"versions": "new"})
    scripts.store_case(path, "first", {"speed": 3})
    assert scripts.read_cases(path) == {"first": {"speed": 3, "versions": "new"}, "second": {"speed": 2}}
    assert scripts.read_results(path)["versions"] == "old", "the second case has no other"
    monkeypatch.setattr(scripts, "provenance", lambda: {"versions": "newer"})
    scripts.store_case(path, "second", {"speed": 4})
    assert [case["versions"] for case in scripts.read_cases(path).values()] == ["new", "newer"]
    assert "versions" not in scripts.read_results(path)


def test_new_results_are_not_changed_code(tmp_path):
    names = "benchmarks/job/results.json", "docs/benchmarks.md", "benchmarks/job/run.py", "src/module.py"
    results, page, script, module = paths = [tmp_path / name for name in names]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    git = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    for command in ("init", "add .", "commit -m Start"):
        subprocess.run([*git, *command.split()], cwd=tmp_path, check=True, capture_output=True)
    results.write_text("{}")
    page.write_text("Figures")
    assert not has_changed_code(module.parent)
    script.write_text("pass")
    assert has_changed_code(module.parent)
