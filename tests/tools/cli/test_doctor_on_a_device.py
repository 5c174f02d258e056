"""`wavelet doctor --device`, on the CPU and on the emulated GPU."""

import contextlib
import io
import json
import tempfile
from pathlib import Path
from unittest import mock

import pytest

import wavelet
from tests.emulated_cuda.api import PROPERTIES
from tests.emulated_cuda.worker import on_cuda
from wavelet.tools.cli.app import run
from wavelet.tools.cli.doctor import _kernel_times

JOB = """
import pytest
import torch, wavelet
from tests.support.on_gpu import batch_of, loss, model_of

def job():
    model = model_of("llama", device="cpu")
    batches = [batch_of("llama", seed, 32) for seed in range(4)]
    return wavelet.Job(model, torch.optim.SGD(model.parameters(), 0.1), loss, batches, samples_per_batch=32)
"""


def doctor(device):
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()) as printed:
        Path(folder, "job.py").write_text(JOB)
        with mock.patch("wavelet.tools.cli.doctor._NUM_ROUNDS", 1):
            code = run(["doctor", "--device", device, "--job", f"{folder}/job.py", "--json", f"{folder}/found.json"])
        rows = json.loads(Path(folder, "found.json").read_text())["comparison"]
    return code, printed.getvalue(), {(row["way"], row["precision"]): row for row in rows}


@on_cuda
def test_on_a_gpu_it_compares_seven_ways_in_two_precisions():
    code, printed, rows = doctor("cuda")
    assert code == 0
    assert "on emulated GPU" in printed
    assert len(rows) == 14 == printed.count("\n| ") - 1
    for precision in ("float32", "bf16"):
        plain, skipping, bounded = (
            rows[way, precision] for way in ("plain loop", "always skipping", "half the memory")
        )
        assert "less work on tokens" in skipping["schedule"]
        assert 0 < skipping["gradient_error"] < (1e-5 if precision == "float32" else 3e-2)
        assert bounded["peak_bytes"] < 0.6 * plain["peak_bytes"], (bounded, plain)
        assert "CUDA graphs" in rows["programs", precision]["schedule"]
        assert rows["programs", precision]["gradient_error"] < (1e-5 if precision == "float32" else 3e-2)
        exact = rows["overlapped accumulation", precision]
        assert exact["reserved_bytes"] > 0
        assert "tick-tock over 4 batches" in exact["schedule"]
        assert exact["gradient_error"] < (1e-5 if precision == "float32" else 3e-2)
        assert "asynchronous" in rows["the paper's rule", precision]["schedule"]


@on_cuda
def test_a_t4_is_tested_in_float16():
    with mock.patch.multiple(PROPERTIES, major=7, minor=5):
        code, printed, rows = doctor("cuda")
    assert code == 0, printed
    assert {precision for _, precision in rows} == {"float32", "fp16"}
    assert "less work on tokens" in rows["always skipping", "fp16"]["schedule"]


def test_on_the_cpu_a_wrong_gradient_fails_the_command():
    with wavelet.testing.as_large_model():
        code, _, rows = doctor("cpu")
    assert code == 0
    assert 0 < rows["default", "float32"]["gradient_error"] < 1e-5
    backward = wavelet.Wavelet.backward
    with mock.patch.object(
        wavelet.Wavelet, "backward", lambda engine, batch, scale: backward(engine, batch, scale=1.1)
    ):
        code, printed, _ = doctor("cpu")
    assert (code, printed.count("1e-01 (wrong)")) == (1, 1)


def test_speed_compares_on_the_cpu_and_measures_the_hosts_time(tmp_path, capsys):
    (tmp_path / "job.py").write_text(JOB)
    with mock.patch("wavelet.tools.cli.doctor._NUM_ROUNDS", 1):
        assert run(["doctor", "--speed", "--job", f"{tmp_path}/job.py", "--json", f"{tmp_path}/found.json"]) == 0
    found, printed = json.loads((tmp_path / "found.json").read_text()), capsys.readouterr().out
    assert [row["way"] for row in found["comparison"]] == ["plain loop", "default"]
    assert len(found["host_time"]) == 3
    for row in found["host_time"]:
        assert "less work on tokens" in row["schedule"]
        assert f"| {row['model']} |" in printed


def test_a_missing_gpu_and_a_job_without_a_device_are_refused(refused):
    assert "needs GPU number 7" in refused("doctor", "--device", "cuda:7")
    assert "add --device" in refused("doctor", "--job", "char-gpt")


@pytest.mark.parametrize("loses", [False, True])
def test_each_kernel_is_timed_and_one_that_loses_has_its_switch_named(monkeypatch, capsys, loses):
    def take_turns(steps, rounds, _):
        for step in steps.values():
            step()
        return {"ours": [2.0 if loses else 0.5] * rounds, "torchs": [1.0] * rounds}

    monkeypatch.setattr("wavelet.tools.bench.kernel_times.take_turns", take_turns)
    monkeypatch.setattr("wavelet.devices.products.native.is_faster_than_torch", lambda: True)
    times, printed = _kernel_times(), capsys.readouterr().out
    assert {each.option for each in times} == {"fast_attention", "fast_products", "fast_convolutions"}
    assert {each.speed.median for each in times} == {0.5 if loses else 2.0}
    assert len(times) == 7
    assert printed.count("=False.") == (len(times) if loses else 0)
