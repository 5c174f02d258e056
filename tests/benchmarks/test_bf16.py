"""On a processor with units for bfloat16, the scripts measure their systems again under bf16 autocast."""

import json
import sys
from dataclasses import asdict
from pathlib import Path

import pytest
import torch
from torch import nn

import wavelet
from tests.support import on_gpu
from tests.support.logs import Log
from tests.support.processors import WITH_BF16_VECTORS, WITHOUT_BF16, imitate

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))

from helpers import harness, image_jobs, trainer_sides
from helpers.best_peer import AS_WRITTEN, AUTOCAST, DEFAULT, print_tables
from speed.images import run as images
from speed.text import run as text
from speed.whole_runs import run as whole_runs


@pytest.fixture
def dtypes(monkeypatch):
    """Runs the workers of the text and image scripts here on tiny jobs. Gives the dtypes that each computed in."""
    outputs, by_worker = Log(), []

    def noted(output):
        outputs.append(output.dtype)
        return output

    def text_loss(model, batch):
        output = model(**batch)
        noted(output.logits)
        return output.loss

    def text_job(*_, is_tuned):
        model, batches = on_gpu.model_of("bert", device="cpu"), [on_gpu.batch_of("bert", 0)] * 4
        optimizer = torch.optim.AdamW(model.parameters())
        return wavelet.Job(model, optimizer, text_loss, batches, samples_per_batch=1, clip_grad_norm=1), iter(batches)

    def run_sides(worker, uses_wavelet, data, turns, per_round, **arguments):
        reports = {name: [] for name in uses_wavelet}
        for name, in_waves in uses_wavelet.items():
            first = len(outputs)
            monkeypatch.setattr(trainer_sides, "pause", lambda _, report, name=name: reports[name].append(report))
            side = trainer_sides.TrainerSide(in_waves, data, "", turns * per_round, per_round, name)
            worker(asdict(side), **arguments)
            by_worker.append((name, set(list(outputs)[first:])))
        return {name: turns[1:] for name, turns in reports.items()}

    image_job = image_jobs.ImageJob(
        lambda: nn.Conv2d(3, 2, 3), 2, 8, lambda model, batch: noted(model(batch["pixel_values"])).mean(), 1
    )
    monkeypatch.setitem(images.CASES, "unet", image_job)
    monkeypatch.setattr(images, "install_pool", lambda: None)
    monkeypatch.setattr(text, "job_and_batches", text_job)
    monkeypatch.setattr(text, "part_counts", lambda job: (2,))
    monkeypatch.setattr(torch, "compile", lambda model, **_: model)
    monkeypatch.setattr(harness, "call", lambda function, _, **arguments: function(**arguments))
    for script in text, images:
        monkeypatch.setattr(script, "run_sides", run_sides)
    return by_worker


@pytest.mark.parametrize("units", [WITH_BF16_VECTORS, WITHOUT_BF16], ids=["units", "no-units"])
@pytest.mark.parametrize(
    ("measure", "peers"),
    [
        (lambda: text.measure("distilbert", Path(), 1), (text.SORTED, text.COMPILED)),
        (lambda: images.measure("unet", 1), images.PEERS),
    ],
    ids=["text", "images"],
)
def test_a_second_table_has_all_but_the_baseline_in_bf16(dtypes, monkeypatch, capsys, units, measure, peers):
    imitate(monkeypatch, **units)
    print_tables({"job": measure()}, peers)
    wanted = [(name, {torch.float32}) for name in (AS_WRITTEN, *peers, DEFAULT)]
    if units is WITH_BF16_VECTORS:
        wanted += [(AS_WRITTEN, {torch.float32}), *((name, {torch.bfloat16}) for name in (AUTOCAST, *peers, DEFAULT))]
    assert dtypes == wanted
    assert (AUTOCAST in capsys.readouterr().out) == (units is WITH_BF16_VECTORS)


REPORTING = """
import json, pathlib, sys
launcher, script, data, output, *flags = sys.argv[1:]
pathlib.Path(output, "metrics.json").write_text(json.dumps({"loss": int(launcher) + 10 * (flags == ["--bf16"])}))
"""
"""Stands in for both launchers. Its loss says which one it is, and whether the script gets the flag."""


@pytest.mark.parametrize(
    ("units", "in_bf16"), [(WITH_BF16_VECTORS, ["loss 11.000 / 12.000", ""]), (WITHOUT_BF16, [])], ids=["units", "none"]
)
def test_both_launchers_run_a_whole_script_in_bf16(monkeypatch, tmp_path, units, in_bf16):
    record = imitate(monkeypatch, **units)
    monkeypatch.setattr(whole_runs, "RESULTS", tmp_path / "results.json")
    monkeypatch.setattr(whole_runs, "snapshot_download", lambda *_, **__: None)
    for number, launcher in enumerate(whole_runs.LAUNCHERS, start=1):
        monkeypatch.setitem(whole_runs.LAUNCHERS, launcher, [sys.executable, "-c", REPORTING, str(number)])
    monkeypatch.setattr(sys, "argv", ["run.py", "data", "--cases", "sft", "--rounds", "1"])
    whole_runs.main()
    (path,) = tmp_path.iterdir()
    assert path.name == ("bf16_units.json" if in_bf16 else "results.json")
    assert [row[-1] for row in whole_runs.table_of(path)] == ["loss 1.000 / 2.000", ""]
    assert [row[-1] for row in whole_runs.table_of(path, whole_runs.BF16)] == in_bf16
    assert json.loads(path.read_text())["cases"]["sft"]["machine"]["bf16_units"] == record.bf16_units.value
