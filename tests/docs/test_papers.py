"""The index of the papers names files that exist and commands that run."""

import json
import math
import re
import shlex
from pathlib import Path

import pytest

from tests.exchange import ranks
from tests.support.processes import completed
from tests.tools.cli.conftest import command_line

from .test_docs import _script

ROOT = Path(__file__).parents[2]
_, STRATEGIES, OTHERS, _ = (ROOT / "docs/papers.md").read_text(encoding="utf-8").split("\n## ")
PRINTED = {
    "cluster.toml": "DDP",
    "2": "pipelines of 2",
    "52MiB": "are gathered twice",
    "my_job.py": "Stable learning rate",
    "balanced_batches.py": "BalancedBatches: the updates wait",
    "gnn_pipeline.py": "16 chunks",
    "latent_parallel.py": "turning cuts",
}
"""A part of each command's output, by the end of that command."""


def rows_of(section):
    _header, *rows = (line.strip("|").split("|") for line in section.splitlines() if line.startswith("| "))
    return rows


def code_in(section, column):
    return sorted({code for row in rows_of(section) for code in re.findall("`(.*?)`", row[column])})


def test_twenty_systems_have_their_files():
    assert len(rows_of(STRATEGIES) + rows_of(OTHERS)) == 20
    for file in (*(f"exchange/{name}" for name in code_in(STRATEGIES, 2)), *code_in(OTHERS, 2)):
        assert (ROOT / "src/wavelet" / file).is_file() or (ROOT / file).is_file()


@pytest.mark.distributed
@pytest.mark.ci_cases("CELGC(period=2, max_norm=1.0)")
@pytest.mark.parametrize("strategy", code_in(STRATEGIES, 3))
def test_a_strategy_trains_two_ranks(strategy, tmp_path):
    *arguments, _ = shlex.split(re.search("-m wavelet (.*)", STRATEGIES)[1])
    ranks.command(*arguments, strategy, "--json", tmp_path / "result.json")
    result = json.loads((tmp_path / "result.json").read_text(encoding="utf-8"))
    assert (result["ranks"], result["steps"]) == (2, 20)
    assert result["exchange"].startswith(strategy.partition("(")[0])
    assert math.isfinite(result["validation_loss"])


@pytest.mark.distributed
@pytest.mark.ci_cases("*simulate*", "*balanced*")
@pytest.mark.parametrize("command", code_in(OTHERS, 3))
def test_another_command_runs(command, tmp_path, monkeypatch):
    program, *arguments = shlex.split(command)
    if program == "torchrun":
        monkeypatch.chdir(tmp_path)  # the examples write a picture
        printed = ranks.command(ROOT / arguments[-1], function=_script)
    else:
        process = completed(command_line, *arguments, cwd=ROOT)
        assert process.returncode == 0, process.stderr
        printed = process.stdout
    assert PRINTED[Path(arguments[-1]).name] in printed
