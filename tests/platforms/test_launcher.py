"""``wavelet run`` on every platform, against ``python`` with the same script."""

import json
import os
import py_compile
import subprocess
import sys

import pytest

LAUNCHER = ("-m", "wavelet", "run")


def python(folder, *arguments):
    variables = os.environ | {"PYTHONIOENCODING": "utf-8", "HF_HUB_OFFLINE": "1"}
    command = [sys.executable, *arguments]
    return subprocess.run(
        command, cwd=folder, env=variables, input="typed", capture_output=True, encoding="utf-8", check=False
    )


LOOKS_AROUND = """
import atexit, os, pickle, signal, sys, warnings

class Own:
    size: int

print(sys.argv, sys.path, __name__, __file__, __package__, __spec__ and __spec__.name, type(__loader__))
print(sorted(set(globals()) - {"__annotations__"}), Own.__annotations__, sorted(os.environ), input(), warnings.filters)
print(signal.getsignal(signal.SIGINT), signal.getsignal(signal.SIGTERM), sys.stdout.errors, sys.excepthook)
print({"torch", "numpy", "transformers", "lightning", "pytorch_lightning", "typer"} & sys.modules.keys())
atexit.register(lambda: print(type(pickle.loads(pickle.dumps(Own()))) is Own))
"""


@pytest.mark.parametrize("target", [f"déjà{os.sep}train.py", "-m déjà.train", "-m déjà", "déjà", "train.pyc"])
def test_a_script_finds_all_as_under_python_and_is_told_that_it_has_no_model(tmp_path, target):
    (tmp_path / "déjà").mkdir()
    for name in ("train.py", "__main__.py"):
        (tmp_path / "déjà" / name).write_text(LOOKS_AROUND, "utf-8")
    py_compile.compile(tmp_path / "déjà" / "train.py", tmp_path / "train.pyc")
    words = [*target.split(), "--", "--budget", "its own", "--help", "-m", "*.py", ""]
    plain, launched = python(tmp_path, *words), python(tmp_path, *LAUNCHER, "--budget", "2GiB", *words)
    assert plain.stdout.endswith("True\n")
    assert (launched.returncode, launched.stdout) == (0, plain.stdout)
    assert "no model to optimize" in launched.stderr


@pytest.mark.parametrize("own", ["wavelet.py", f"wavelet{os.sep}__init__.py"])
def test_a_script_gets_its_own_module_named_wavelet_and_is_told_of_the_clash(tmp_path, own):
    project = tmp_path / "project"
    (project / own).parent.mkdir(parents=True)
    (project / own).write_text("HAAR = 2")
    (project / "train.py").write_text("from wavelet import HAAR\nprint(HAAR)")
    launched = python(tmp_path, *LAUNCHER, "--budget", "2GiB", str(project / "train.py"))
    assert (launched.returncode, launched.stdout) == (0, "2\n")
    assert f"without the budget, because {(project / own).resolve()} has the name" in launched.stderr


def test_a_script_has_its_annotations_and_ends_without_an_error_of_the_launchers(tmp_path):
    """The script's own name is no clash, and it takes the finders away as Python does when it shuts down."""
    (tmp_path / "project").mkdir()
    script = tmp_path / "project" / "wavelet.py"
    script.write_text(ANNOTATED)
    launched = python(tmp_path, *LAUNCHER, str(script))
    assert (launched.returncode, launched.stdout) == (0, "{'rate': <class 'float'>}\n")
    assert "Traceback" not in launched.stderr


ANNOTATED = """
import sys, typing
from wavelet.integrations.launcher.patch import CommandPatch
rate: float = 0.1
print(typing.get_type_hints(sys.modules[__name__]))
finders, sys.meta_path = sys.meta_path, None
CommandPatch.active().undo()
sys.meta_path = finders
"""
ENDS = {
    "code": "sys.exit(7)",
    "message": "sys.exit('no data')",
    "error": "def load():\n    raise KeyError('no data') from OSError()\nload()",
    "syntax": "def",
    "own hook": "sys.excepthook = lambda kind, error, trace: print(trace.tb_lineno)\n1 / 0",
    "Ctrl-C": "signal.raise_signal(signal.SIGINT)",
    "SIGTERM": "signal.raise_signal(signal.SIGTERM)",
    "own handler": "signal.signal(signal.SIGTERM, lambda *_: sys.exit(9))\nsignal.raise_signal(signal.SIGTERM)",
}


@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("target", ["train.py", "-m train"])
def test_a_script_ends_as_under_python(tmp_path, target, end):
    (tmp_path / "train.py").write_text(f"import signal, sys\n{ENDS[end]}\n", "utf-8")
    plain, launched = python(tmp_path, *target.split()), python(tmp_path, *LAUNCHER, *target.split())
    assert plain.returncode
    assert (launched.returncode, launched.stdout, launched.stderr) == (plain.returncode, plain.stdout, plain.stderr)


@pytest.mark.parametrize(
    ("words", "message"),
    [("-m", "name a script"), ("python train.py", "in place of python"), ("--budget 2Gigs .", "makes no sense")],
)
def test_a_wrong_command_runs_nothing(tmp_path, words, message):
    done = python(tmp_path, *LAUNCHER, *words.split())
    assert done.returncode == 2
    assert message in done.stderr


TRAINS = """
import os, sys
os.environ["OMP_NUM_THREADS"] = os.environ["MKL_NUM_THREADS"] = "1"
import torch

class Texts(torch.utils.data.Dataset):
    def __len__(self):
        return 24

    def __getitem__(self, index):
        mask = (torch.arange(12) < 3 + index % 9).long()
        return {"input_ids": (torch.arange(1, 13) + index) * mask, "attention_mask": mask, "labels": index % 2}

if __name__ == "__main__":
    import transformers
    from wavelet.testing import as_large_model

    class Spawns(transformers.Trainer):
        def get_train_dataloader(self):
            return torch.utils.data.DataLoader(Texts(), 8, num_workers=1, multiprocessing_context="spawn")

    torch.manual_seed(0)
    sizes = dict(vocab_size=64, hidden_size=16, num_hidden_layers=1, num_attention_heads=2, intermediate_size=16)
    config = transformers.BertConfig(**sizes, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    model = transformers.BertForSequenceClassification(config)
    quiet = dict(report_to=[], save_strategy="no", disable_tqdm=True, use_cpu=True)
    trainer = Spawns(model, transformers.TrainingArguments(optim="sgd", learning_rate=0.3, num_train_epochs=1, **quiet))
    trainer.remove_callback(transformers.PrinterCallback)
    with as_large_model():
        trainer.train()
    assert torch.get_num_threads() == 1
    assert not {"lightning", "pytorch_lightning"} & sys.modules.keys()
    print(torch.nn.utils.parameters_to_vector(model.parameters()).tolist())
"""


def test_a_trainer_with_a_spawned_worker_gains_and_ends_with_the_same_weights(tmp_path):
    (tmp_path / "train.py").write_text(TRAINS, "utf-8")
    plain, launched = python(tmp_path, "train.py"), python(tmp_path, *LAUNCHER, "train.py")
    assert launched.returncode == 0, launched.stderr
    assert json.loads(launched.stdout) == pytest.approx(json.loads(plain.stdout), abs=1e-5)
    assert "Wavelet, in training:\n  Optimized forwards: 3\n  Linear layers" in launched.stderr
    assert "no model" not in launched.stderr
