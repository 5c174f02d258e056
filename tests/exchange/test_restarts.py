"""Under torchrun, `wavelet train` runs on several ranks, and a run survives kill -9 of a rank."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from .ranks import command
from .restarts import MORTAL, final_weights, same, training, weights_in

pytestmark = pytest.mark.distributed

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(autouse=True)
def own_package(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "src"))


def test_two_ranks_train_one_model_and_rank_0_speaks(tmp_path):
    target = tmp_path / "out.json"
    printed = command("train", MORTAL, "--steps", 8, "--json", target)
    assert printed.count("Step 1/8") == printed.count("whole batches") == 1
    found = json.loads(target.read_text())
    assert found["ranks"] == 2
    assert found["samples"] == 2 * 8 * found["samples_per_batch"]


def test_what_makes_no_sense_on_several_ranks_is_said_once():
    for arguments, words in (
        (("train", "char-lstm", "--plain"), "--plain trains on one rank"),
        (("bench", "char-lstm"), "wavelet bench works in one process"),
    ):
        printed = command(*arguments, code=2)
        assert sum(line.startswith("wavelet") and words in line for line in printed.splitlines()) == 1, printed


def test_a_rank_that_is_killed_changes_no_weight(tmp_path):
    """The kill falls between two checkpoints."""
    command(*training(tmp_path / "undisturbed"))
    found = final_weights(tmp_path, "killed", f"kill 1 25 {tmp_path}/marker")
    assert (tmp_path / "marker").exists()
    assert same(found, weights_in(tmp_path / "undisturbed"))


def test_an_exception_is_shown_by_torchrun_with_its_rank(tmp_path):
    launch = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", "-m", "wavelet"]
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "FAIL": f"forward 1 20 {tmp_path}/marker"}
    command = [*launch, "train", MORTAL, "--steps", "500"]
    run = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert run.returncode != 0
    assert "wavelet (rank 1): the run failed: KeyError: 'no such sample'" in run.stderr
    assert "rank      : 1" in run.stderr  # torchrun's own table names the first that failed


def test_train_with_a_strategy_shows_it_and_its_plan(tmp_path):
    target = tmp_path / "run.json"
    printed = command("train", "char-lstm", "--exchange", "DreamDDP(period=3)", "--steps", 12, "--json", target)
    assert "2 ranks, DreamDDP(period=3)" in printed
    assert "Partial synchronisation" in printed
    assert json.loads(target.read_text())["exchange"] == "DreamDDP(period=3)"
