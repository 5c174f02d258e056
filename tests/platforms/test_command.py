"""The command line on every platform, in processes of its own: paths, shells, encodings and signals."""

import csv
import json
import os
import signal
import subprocess
import sys
from types import SimpleNamespace
from unittest import mock

import pytest

from wavelet._utils.text.terminal import command_line
from wavelet.tools.cli import console
from wavelet.tools.cli.signals import StopSignal
from wavelet.tools.cli.simulation import strategy_of

on_windows = pytest.mark.skipif(sys.platform != "win32", reason="needs Windows")
MINILM = "sentence-transformers/all-MiniLM-L6-v2"


def wavelet(*arguments, encoding="utf-8"):
    variables = os.environ | {"PYTHONIOENCODING": encoding}
    command = [sys.executable, "-m", "wavelet", *map(str, arguments)]
    done = subprocess.run(command, env=variables, capture_output=True, encoding=encoding, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_doctor_finds_everything_and_can_say_so_in_any_encoding(tmp_path):
    printed = wavelet("doctor", "--json", tmp_path / "found.json", encoding="ascii")
    gets = json.loads((tmp_path / "found.json").read_text("utf-8"))["conclusion"]["gets"]
    assert {"the compiled attention", "Wavelet's convolutions"} <= set(gets)
    assert ("?" in printed, "\\u" in printed) == (False, False)


def test_the_shell_reads_advice_as_it_is_meant():
    words = ["{a} & {b}", "it's", 'say "no" & go', "a=b,c", "C:\\two words\\", "déjà", "*.csv"]
    echo = [sys.executable, "-c", "import json, sys; print(json.dumps(sys.argv[1:]))"]
    assert json.loads(subprocess.check_output(command_line([*echo, *words]), shell=True)) == words


def test_a_strategy_can_be_simulated(monkeypatch):
    monkeypatch.delattr("torch.distributed.HashStore", raising=False)  # as on Windows
    assert "4" in strategy_of("LocalSGD(period=4)").name


@pytest.mark.only_in_test_all("it downloads a model")
def test_a_pretrained_model_learns_from_files_whose_path_has_a_space_and_an_accent(tmp_path):
    folder = tmp_path / "mes données"
    folder.mkdir()
    topics = {"café": ("coffee", "tea", "cake", "soup"), "bank": ("a loan", "my card", "the account", "a transfer")}
    for part in range(2):
        with (folder / f"été {part}.csv").open("w", encoding="utf-8", newline="") as file:
            rows = csv.writer(file)
            rows.writerow(["text", "label"])
            for index in range(part, 40, 2):
                for label, things in topics.items():
                    rows.writerow([f"Question {index} is {'really ' * (index % 9)}about {things[index % 4]}", label])
    options = "--epochs", 2, "--batch-size", 16, "--lr", 3e-4, "--output", folder / "modèle"
    wavelet("train", MINILM, "--data", folder / "*.csv", *options, "--json", folder / "run.json")
    result = json.loads((folder / "run.json").read_text("utf-8"))
    assert "less work on tokens" in result["schedule"]
    assert result["validation_accuracy"] == 1
    assert {*json.loads((folder / "modèle" / "config.json").read_text("utf-8"))["label2id"]} == {*topics}


@on_windows
def test_ctrl_break_lets_the_batch_finish():
    with StopSignal() as stop:
        signal.raise_signal(signal.SIGBREAK)
        assert stop.is_behind(1)


def test_a_closed_console_asks_the_run_to_stop_and_keeps_the_process_alive(monkeypatch):
    forever = mock.Mock()
    monkeypatch.setattr(console, "threading", SimpleNamespace(Event=lambda: SimpleNamespace(wait=forever)))
    monkeypatch.setattr("os.isatty", lambda descriptor: False)  # or the run would discard the output of pytest
    with StopSignal() as stop:
        assert (console._handle(0), stop.asked, forever.call_count) == (False, False, 0)  # Ctrl-C
        console._handle(console._CLOSED)
        assert (stop.is_behind(1), forever.call_count) == (True, 1)
    console._handle(console._CLOSED)
    assert forever.call_count == 1
