"""Every case of a result file names the commit that measured it, and no folder of the machine."""

import re
import subprocess
from pathlib import Path

import pytest

from wavelet.tools.bench.provenance import command_line, has_changed_code

BENCHMARKS = Path(__file__).parents[3] / "benchmarks"
LOCAL_PATH = re.compile(r"""(?:^|[\s"'=(:])(?:~|/[\w.-]+)/[\w.-]+""")


@pytest.mark.parametrize(
    ("given", "recorded"),
    [
        ("bench minilm --data /home/me/data --rounds 2", "bench minilm --data DIR --rounds 2"),
        ("bench minilm --data=../data", "bench minilm --data=DIR"),
        ("bench /home/me/job.py:small --json=/home/me/run.json", "bench job.py:small --json=run.json"),
        ("bench --paper --json benchmarks/paper/results.json", "bench --paper --json benchmarks/paper/results.json"),
    ],
)
def test_a_recorded_command_has_no_local_path(given, recorded):
    assert command_line(given.split()) == f"wavelet {recorded}"


def test_no_stored_result_has_a_local_path():
    assert LOCAL_PATH.search('"wavelet bench --data /home/me/data"')
    files = sorted(BENCHMARKS.rglob("*.json"))
    assert files
    assert not {file: found for file in files if (found := LOCAL_PATH.findall(file.read_text(encoding="utf-8")))}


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
