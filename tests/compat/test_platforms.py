"""The library works without its optional packages, and the command line without Unix-only names."""

import json
import re
import sys

import torch

import wavelet
from tests.support.processes import completed, run_code

from . import job, programs

WITHOUT_UNIX = """
import os, signal, sys
import torch._dynamo, torch.distributed.checkpoint

for name in [name for name in sys.modules if name.partition(".")[0] == "wavelet"]:
    del sys.modules[name]
import typer, rich.console
signal.SIGBREAK = signal.SIGHUP
del signal.SIGHUP, signal.SIGKILL, signal.SIGCHLD
for name in ("fork", "register_at_fork", "sched_getaffinity", "sched_setaffinity", "sysconf", "geteuid", "killpg"):
    vars(os).pop(name, None)
sys.modules["resource"] = None
from wavelet.tools.cli.app import run
sys.exit(run({arguments}))
"""


def test_training_needs_no_unix_names(tmp_path, monkeypatch):
    monkeypatch.setenv("WAVELET_CPU_ALLOCATOR", "system")  # only Linux builds the pool
    arguments = [*programs.train_command("default", tmp_path / "run", 3), "--json", f"{tmp_path}/out.json"]
    done = completed(run_code, WITHOUT_UNIX.format(arguments=arguments))
    assert done.returncode == 0, done.stderr


def test_a_plan_prints_the_same_words_without_rich(recordings, monkeypatch):
    plan = wavelet.Plan.from_json(json.loads((recordings / "0.1.0/plan.json").read_text())["plan"])
    expected = f"{plan}{plan.profile}"
    monkeypatch.setitem(sys.modules, "rich.console", None)
    found = f"{plan}{plan.profile}"
    assert found != expected
    assert re.findall(r"[\w.]+", found) == re.findall(r"[\w.]+", expected)


def test_one_wave_runs_where_torch_hides_saved_tensor_hooks(monkeypatch, fresh_self_tests):
    monkeypatch.delattr(torch._C._autograd.SavedTensor, "unpack_hook")
    monkeypatch.setattr("wavelet.batch.cost.MIN_WORK", 0)
    made, plain = job.job(), job.job()
    job.loss(plain.model.eval(), plain.loader[0]).backward()
    with wavelet.Wavelet(made.model.eval(), None, job.loss, microbatches=4) as engine:
        engine.backward(made.loader[0])
        assert (engine.schedule.microbatches, engine.schedule.waves) == (4, 1)
        assert f"torch {torch.__version__} does not let" in engine.schedule.reason
        torch.testing.assert_close(*([each.grad for each in run.model.parameters()] for run in (made, plain)))
