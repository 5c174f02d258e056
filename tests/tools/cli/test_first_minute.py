"""The command answers before it imports torch, and says what it is doing until the steps are steady."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

import wavelet as library
from wavelet._utils.phases import Phase, in_phase, listening
from wavelet.tools.cli.app import app, run
from wavelet.tools.report import phase_log

from .conftest import write_job

WITHOUT_TORCH = """
import sys
sys.modules["torch"] = sys.modules["numpy"] = sys.modules["transformers"] = None
sys.modules["huggingface_hub"] = None  # so that no test asks the Hub about a made-up model
from wavelet.tools.cli.app import run
print([run(line.split()) for line in sys.argv[1:]])
"""


def without_torch(folder, *lines):
    done = subprocess.run(
        [sys.executable, "-c", WITHOUT_TORCH, *lines], capture_output=True, text=True, check=True, cwd=folder
    )
    *printed, codes = done.stdout.splitlines()
    return printed, json.loads(codes)


def test_help_and_the_version_need_no_torch(tmp_path):
    commands = [command.callback.__name__ for command in app.registered_commands]
    printed, codes = without_torch(tmp_path, "--version", "--help", *(f"{name} --help" for name in commands))
    assert (printed[0], codes) == (library.__version__, [0] * 14)
    assert "<bool>" not in "".join(printed)


def test_the_data_is_shown_before_torch_is_imported(tmp_path):
    (tmp_path / "trees.csv").write_text("Tree,Use\noak,Ships.\n" + "".join(f"elm {n},Wheels.\n" for n in range(19)))
    line = "train some/model --data trees.csv --prompt {tree}? --answer {use}"
    shown = [
        "Reading the data.",
        "Task: language modelling with the loss on the answers",
        "Columns used: {tree}? (--prompt), Use (--answer-column)",
        "Columns ignored: none",
        "Examples: 18 for training, 2 for validation",
        "The first example:",
        "  user: 'oak?'",
        "  assistant (learned): 'Ships.'",
        "Importing torch.",
    ]
    printed, codes = without_torch(
        tmp_path, f"{line} --dry-run", f"{line} --output out", "train job.py --output out.pt"
    )
    assert (printed, codes) == ([*shown, *shown, "Importing torch."], [1, 1, 1])


def test_every_exported_name_is_there_after_a_bare_import():
    code = """if True:
        import sys, wavelet
        assert "torch" not in sys.modules and set(wavelet.__all__) <= set(dir(wavelet))
        assert wavelet.engine.wavelet.Wavelet is wavelet.Wavelet
        assert all(hasattr(package, name) for package in (wavelet, wavelet.jobs) for name in package.__all__)
        assert wavelet.engine.runner.chooser.Chooser and not hasattr(wavelet, "missing")
    """
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_dry_run_of_a_job_file_trains_and_writes_nothing(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    write_job(Path("job.py"), loss="1 / 0")
    assert run(["train", "job.py", "--dry-run", "--output", "out.pt", "--save", "run"]) == 0
    assert "The job job loads" in capsys.readouterr().out
    assert not [name for name in ("out.pt", "run") if Path(name).exists()]


def test_the_model_to_start_from_is_no_option(capsys):
    assert run(["train", "--model", "gpt2", "--data", "a.csv"]) == 2
    assert "without --model" in capsys.readouterr().err


def test_only_a_request_is_checked_and_that_is_kept_out_of_the_steady_speed(large_models, tiny, tmp_path, capsys):
    def train(*options):
        assert run(["train", tiny, "--steps", "3", "--json", str(tmp_path / "out.json"), "--force", *options]) == 0
        return capsys.readouterr().out, json.loads((tmp_path / "out.json").read_text())

    printed, result = train()
    assert "Checking" not in printed
    assert "checking" not in result["phase_seconds"]
    printed, result = train("--microbatches", "2")
    assert printed.index("Checking") < printed.index("Step 1/3")
    assert printed.count("Checking") == 1
    assert "checking" in result["phase_seconds"]
    assert result["steady_samples_per_second"] > result["samples_per_second"]


def test_a_phase_inside_another_is_counted_once(monkeypatch):
    now = [0]
    monkeypatch.setattr(phase_log, "time", type("Clock", (), {"perf_counter": lambda: now[0]}))
    log = phase_log.PhaseLog()
    stopwatch = log.stopwatch()
    with listening(log.surround), pytest.raises(KeyError), in_phase(Phase.CHECKING):
        now[0] += 1
        with in_phase(Phase.BUILDING_KERNELS):
            now[0] += 10
        now[0] += 100
        raise KeyError
    now[0] += 1000
    assert stopwatch.by_phase() == {Phase.CHECKING: 101, Phase.BUILDING_KERNELS: 10}
    assert stopwatch.outside_phases() == 1000
