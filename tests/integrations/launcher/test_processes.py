"""The launcher in real processes: under torchrun, under Lightning's own launcher and in IPython."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import wavelet
from tests.exchange.ranks import command
from wavelet.tools.cli.app import run

from . import lightning_script

ROOT = Path(__file__).parents[3]


def python(*arguments, **variables):
    variables = os.environ | {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"} | variables
    words = [sys.executable, *map(str, arguments)]
    done = subprocess.run(words, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def fit_plainly(folder):
    sys.argv[1:] = [folder]
    lightning_script.make_trainer(devices=2).fit(lightning_script.Reports())


@pytest.fixture(scope="module")
def plain_weights(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    command(folder, function=fit_plainly)
    return torch.load(folder / "0.pt")[0]


TORCHRUN = "-m torch.distributed.run --nproc-per-node=2 --rdzv-backend=c10d --rdzv-endpoint=127.0.0.1:0"


@pytest.mark.distributed
@pytest.mark.parametrize("starter", ["", f"{TORCHRUN} --local-addr=127.0.0.1"], ids=["Lightning", "torchrun"])
def test_all_ranks_get_wavelet_and_the_budget_and_one_reports(tmp_path, plain_weights, starter):
    done = python(*starter.split(), "-m", "wavelet", "run", "--budget", "2GiB", lightning_script.__file__, tmp_path, 2)
    for rank in range(2):
        weights, has_budget = torch.load(tmp_path / f"{rank}.pt")
        torch.testing.assert_close(weights, plain_weights)
        assert has_budget
    assert done.stderr.count("Wavelet: optimized 2 of 2 training batches") == 1


@pytest.mark.distributed
def test_without_a_budget_the_ranks_keep_their_own_ddp(tmp_path, plain_weights):
    done = python("-m", "wavelet", "run", lightning_script.__file__, tmp_path, 2)
    for rank in range(2):
        weights, has_budget = torch.load(tmp_path / f"{rank}.pt")
        torch.testing.assert_close(weights, plain_weights)
        assert not has_budget
    assert done.stderr.count("Optimized forwards: 3\n  Linear layers") == 1  # one is the constructor's


IMPORTS_WAVELET_FIRST = """
from wavelet.tape.optimize import optimize
from wavelet.testing import as_large_model
import torch
from tests.support.texts import Text, classify, texts

model = Text().eval()
with as_large_model(), torch.inference_mode(), torch.autocast("cpu"):
    classify(model, texts())
with as_large_model():
    classify(model.train(), texts()).backward()
"""


def test_the_first_call_may_come_in_any_mode_and_after_any_import(tmp_path):
    (tmp_path / "train.py").write_text(IMPORTS_WAVELET_FIRST)
    assert python("-m", "wavelet", "run", tmp_path / "train.py").stderr.count("Optimized forwards: 1\n") == 2


NOTEBOOK = """
%load_ext wavelet
%reload_ext wavelet
import sys
assert "torch" not in sys.modules
import torch
from tests.integrations.launcher.lightning_script import Language, as_large_model, make_trainer

class InCell(Language):
    def training_step(self, batch, batch_idx):
        if batch_idx == 3:
            print("the last batch")
        return super().training_step(batch, batch_idx)

patched, plain = InCell(), InCell()
with as_large_model():
    make_trainer().fit(patched)
    %unload_ext wavelet
    make_trainer().fit(plain)
torch.testing.assert_close(patched.state_dict(), plain.state_dict())
assert "pytorch_lightning" not in sys.modules
"""


def test_the_extension_in_ipython(tmp_path):
    done = python("-m", "IPython", "-c", NOTEBOOK, IPYTHONDIR=str(tmp_path))
    assert done.stdout.count("the last batch") == 2
    assert done.stderr.count("Optimized forwards: 4\n  Linear layers") == 1


def test_an_installed_command_is_run_like_a_script(tmp_path):
    (command := tmp_path / "train-it").write_text(f"#!{sys.executable}\nimport sys\nprint(sys.argv[1:])")
    command.chmod(0o755)
    done = python("-m", "wavelet", "run", "train-it", "--epochs", 3, PATH=f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    assert (done.stdout, "Wavelet" in done.stderr) == ("['--epochs', '3']\n", True)


LAUNCHED = """
import sys, torch
from torch import nn
nn.Sequential(nn.Embedding(2, 512), nn.Linear(512, 512))(torch.ones(8, 64).long()).sum().backward()
print(sys.argv[1:])
"""


@pytest.mark.parametrize("script", [["train.py"], ["-m", "train"], ["-m", "wavelet", "run", "--no-skip", "train.py"]])
def test_the_processes_of_accelerate_get_the_launcher_once(script, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(LAUNCHED)
    launch = "-m", "accelerate.commands.accelerate_cli", "launch", "--cpu"
    done = python("-m", "wavelet", "run", *launch, *script, "--epochs", 3)
    assert done.stdout == "['--epochs', '3']\n"
    assert done.stderr.count("Optimized forwards: 1") == 1
    assert "found no model" not in done.stderr


TRL_WITH_OTHER_SCRIPTS = """
import pathlib, types
from trl.cli import accelerate_launcher, main
from trl.cli.commands import training
training.resources = accelerate_launcher.resources = types.SimpleNamespace(files=lambda _: pathlib.Path.cwd())
main()
"""


@pytest.mark.parametrize(
    "options", [[], ["--standalone"], ["--num_processes", 1]], ids=["by itself", "torchrun", "accelerate"]
)
def test_trls_command_trains_with_the_launcher_and_its_flags(options, tmp_path, monkeypatch):
    pytest.importorskip("trl")
    monkeypatch.chdir(tmp_path)
    Path("sft.py").write_text(LAUNCHED)
    Path("command.py").write_text(TRL_WITH_OTHER_SCRIPTS)
    done = python("-m", "wavelet", "run", "--no-skip", "command.py", "sft", "--use_cpu", "true", *options)
    assert "1 without skipping, since skipping is turned off" in done.stderr
    assert "found no model" not in done.stderr


PROFILING = """
import torch

with torch.profiler.profile(with_stack=True) as profile:
    torch.nn.Linear(2, 2)(torch.ones(2))
print([event.name for event in profile.events()])
"""


def test_the_profiler_can_record_the_stack_of_the_first_call(tmp_path):
    (script := tmp_path / "train.py").write_text(PROFILING)
    assert "aten::linear" in python("-m", "wavelet", "run", script).stdout


def test_the_command_is_listed_and_can_be_called_from_python(tmp_path, capsys):
    (tmp_path / "script.py").write_text("import sys; sys.exit(7 if sys.argv[1:] == ['--help'] else 1)")
    assert run(["run", "--budget", "1x", str(tmp_path / "script.py"), "--help"]) == 7
    assert run(["--help"]) == 0
    assert "Run any training script" in capsys.readouterr().out


SWITCHED = """
import sys, torch, wavelet
from tests.tape.models import Encoder, run
from wavelet.integrations.launcher.patch import CommandPatch
from wavelet.testing import as_large_model

def dropped(model):
    torch.manual_seed(0)
    return run(model)

model = Encoder(dropout=0.3)
with as_large_model():
    found = dropped(model)
assert type(found) is torch.Tensor
CommandPatch.active().undo()
torch.testing.assert_close(found, dropped(model))
"""


def test_the_flags_are_the_switches_of_optimize(tmp_path):
    (tmp_path / "script.py").write_text(SWITCHED)
    done = python("-m", "wavelet", "run", "--no-skip", "--no-fast-dropout", "--audit", 1, tmp_path / "script.py")
    assert "1 without skipping, since skipping is turned off" in done.stderr


def test_a_wrong_switch_is_refused_at_once():
    with pytest.raises(TypeError, match="skipp"):
        wavelet.patch(skipp=False)
    with pytest.raises(TypeError, match="chunk_loss must be True or False"):
        wavelet.patch(chunk_loss=0)
