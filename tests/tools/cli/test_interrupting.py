"""Ctrl-C loses nothing. The job sends the signal itself, at a moment that the test chooses."""

import json
import os
import signal
import sys
from pathlib import Path

import pytest
import torch

from tests.support.processes import completed
from wavelet.jobs import load
from wavelet.tools.cli import model_output, signals
from wavelet.tools.cli.app import run
from wavelet.tools.report import progress

from .conftest import command_line

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="signals")

JOB = """
import collections, os, signal
import torch
import wavelet

calls = collections.Counter()


def passing(place):
    calls[place] += 1
    for _ in range(os.environ.get("MOMENTS", "").split().count(f"{place}:{calls[place]}")):
        if terminal := os.environ.get("TERMINAL"):
            os.close(int(terminal))
        signal.raise_signal(signal.Signals[os.environ.get("SIGNAL", "SIGINT")])
        if terminal:
            print("The job logs something.", flush=True)


def loss(model, batch):
    passing("forward" if model.training else "validation")
    value = (model(batch) - batch.sum(1, keepdim=True)).square().mean()
    if value.requires_grad:
        value.register_hook(lambda _: passing("backward"))
    return value


def collate(rows):
    passing("loader")
    return torch.stack(rows)


def job():
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 1))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    optimizer.register_step_pre_hook(lambda *_: passing("update"))
    data = torch.randn(32, 4)
    loader = torch.utils.data.DataLoader(data, batch_size=8, shuffle=True, collate_fn=collate)
    return wavelet.Job(model, optimizer, loss, loader, validation=[data])
"""


@pytest.fixture
def train(tmp_path, monkeypatch, capsys):
    """Trains ten steps with signals at the `moments`; gives the exit code, the output and the errors."""
    monkeypatch.chdir(tmp_path)
    Path("job.py").write_text(JOB)

    def train(flags="", moments=""):
        monkeypatch.setenv("MOMENTS", moments)
        code = run(f"train job.py --steps 10 {flags}".split())
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
        return code, *capsys.readouterr()

    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGCHLD)}
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a test run in the background ignores it
    yield train
    for number, handler in before.items():
        signal.signal(number, handler)


def plain_weights(num_steps):
    job = load("job.py")
    batches = (batch for _ in range(num_steps) for batch in job.loader)
    for _, batch in zip(range(num_steps), batches, strict=False):
        job.loss(job.model, batch).backward()
        job.optimizer.step()
        job.optimizer.zero_grad()
    return job.model.state_dict()


@pytest.fixture
def assert_trained(monkeypatch):
    def assert_trained(file, num_steps):
        monkeypatch.delenv("MOMENTS")
        torch.testing.assert_close(torch.load(file), plain_weights(num_steps), rtol=0, atol=1e-6)  # Adam is fused

    return assert_trained


@pytest.mark.parametrize("moment", ["loader:1", "loader:5", "forward:3", "backward:4", "update:7", "update:10"])
def test_the_batch_is_finished_and_the_run_resumes(moment, train, assert_trained):
    code, _, errors = train("--save run --model out.pt", moment)
    step = moment.partition(":")[2]
    advice = "To continue, repeat the command with --resume auto"
    assert (code, errors) == (130, f"wavelet: interrupted: step {step} is saved in run. {advice}\n")
    assert train("--save run --model out.pt --resume auto")[0] == 0
    assert_trained("out.pt", 10)


def on_a_terminal(*arguments):
    """Run the command on a terminal that is closed during its third batch, as `TERMINAL` lets the job do."""
    ours, theirs = os.openpty()
    os.environ.update(MOMENTS="forward:3", SIGNAL="SIGHUP", TERMINAL=str(ours), TERM="xterm")
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    for descriptor in (1, 2):
        os.dup2(theirs, descriptor)
    sys.stdout, sys.stderr = (os.fdopen(descriptor, "w", closefd=False) for descriptor in (1, 2))
    command_line(*arguments)


def test_a_closed_terminal_saves_the_run(train, assert_trained, tmp_path):
    done = completed(on_a_terminal, "train", "job.py", "--steps", "10", "--save", "run", cwd=tmp_path)
    assert (done.returncode, [path.name for path in Path("run").glob("step*")]) == (129, ["step-00000003"])
    assert train("--save run --output out.pt --resume auto")[0] == 0
    assert_trained("out.pt", 10)


def test_nohup_keeps_the_run_going(train, monkeypatch):
    monkeypatch.setenv("SIGNAL", "SIGHUP")
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    code = train("--save run", "forward:3")[0]
    signal.signal(signal.SIGHUP, before)
    assert code == 0


def test_before_the_first_batch(train, assert_trained, monkeypatch):
    watch = signals.StopSignal.watch
    with monkeypatch.context() as patch:
        patch.setattr(signals.StopSignal, "watch", lambda stop: (watch(stop), signal.raise_signal(signal.SIGINT)))
        assert train("--model out.pt")[::2] == (130, "wavelet: interrupted: no batch was trained\n")
        assert "step 0 is saved" in train("--save run")[2]
    assert train("--save run --model out.pt --resume auto")[0] == 0
    assert_trained("out.pt", 10)


def test_a_second_ctrl_c_stops_at_once_but_an_echo_does_not(train, monkeypatch):
    monkeypatch.setattr(signals, "ECHO_SECONDS", float("inf"))
    assert "step 5 is saved" in train("--save echo", "forward:5 forward:5")[2]
    monkeypatch.setattr(signals, "ECHO_SECONDS", 0)
    code, _, errors = train("--save run --every 3", "forward:5 forward:5")
    assert (code, errors.strip()) == (
        130,
        "wavelet: step 3 is saved in run, and 2 batches are lost\nwavelet: interrupted",
    )


@pytest.mark.parametrize(("name", "exit_code", "flag"), [("SIGINT", 130, ""), ("SIGTERM", 143, "--plain")])
def test_without_checkpoints_the_model_is_written_beside_its_place(
    name, exit_code, flag, train, assert_trained, monkeypatch
):
    monkeypatch.setenv("SIGNAL", name)
    Path("out.pt").write_text("an earlier model")
    for written in ("out-step-3.pt", "out-step-3-2.pt"):
        code, _, errors = train(f"--model out.pt --force {flag}", "forward:3")
        assert (code, f"is written to {written}" in errors) == (exit_code, True)
        assert_trained(written, 3)
    assert Path("out.pt").read_text() == "an earlier model"


@pytest.mark.parametrize("during", ["validation", "writing"])
def test_a_finished_model_and_its_results_are_kept(during, train, assert_trained, monkeypatch):
    write = model_output._write_file
    if during == "writing":
        monkeypatch.setattr(model_output, "_write_file", lambda *to: (signal.raise_signal(signal.SIGINT), write(*to)))
    code, output, errors = train("--model out.pt --json out.json", f"{during}:1")
    assert (code, "only the validation is left out" in errors) == (130, True)
    assert "The model is written to out.pt." in output
    assert json.loads(Path("out.json").read_text())["validation_loss"] is None
    assert_trained("out.pt", 10)


@pytest.mark.parametrize(("flags", "discards"), [("", True), ("--model out.pt", False), ("--save run", False)])
def test_a_run_says_first_that_it_will_discard_its_weights(flags, discards, train):
    assert ("will be discarded" in train(flags)[1].splitlines()[0]) == discards


@pytest.mark.parametrize(("seconds", "steps"), [(0, range(1, 11)), (float("inf"), (1, 10))])
def test_a_log_file_gets_the_step_and_the_loss(seconds, steps, train, monkeypatch):
    monkeypatch.setattr(progress, "SECONDS_BETWEEN_LINES", seconds)
    lines = [line.split() for line in train("--json out.json")[1].splitlines() if line.startswith("Step")]
    losses = json.loads(Path("out.json").read_text())["losses"]
    assert [words[1] for words in lines] == [f"{step}/10:" for step in steps]
    since = losses[steps[-2] :]
    assert float(lines[-1][3].rstrip(",")) == pytest.approx(sum(since) / len(since), rel=1e-3)
