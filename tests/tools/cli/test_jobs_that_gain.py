"""`advise`, ``--trace`` and ``--report`` describe the run with its skipping and its kernels."""

import json
from pathlib import Path

import pytest
import torch
from torch import nn

import wavelet
from tests.support.processors import WITHOUT_BF16, imitate
from tests.support.texts import Text, classify, texts
from wavelet.engine import autotune
from wavelet.tools.cli.app import run

pytestmark = [pytest.mark.parametrize("job", ["text_job", "image_job"]), pytest.mark.usefixtures("large_models")]


def text_job():
    model = Text()
    return wavelet.Job(model, torch.optim.AdamW(model.parameters()), classify, [texts()] * 4, samples_per_batch=12)


def image_job():
    model = nn.Sequential(nn.Conv2d(3, 32, 3, bias=False), nn.BatchNorm2d(32), nn.ReLU(), nn.Conv2d(32, 32, 3))
    optimizer, batches = torch.optim.AdamW(model.parameters()), [torch.randn(8, 3, 12, 12)] * 4
    return wavelet.Job(model, optimizer, lambda model, x: model(x).square().mean(), batches, samples_per_batch=8)


@pytest.fixture(autouse=True)
def _without_budgets(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("wavelet.tools.cli.reports.measure_tradeoff", lambda *_: [])
    monkeypatch.setattr("wavelet.tools.cli.tradeoff.measure_tradeoff", lambda *_: [])


def test_advise_recommends_a_default_that_is_faster(job, monkeypatch):
    imitate(monkeypatch, **WITHOUT_BF16)
    compare, rates = autotune.compare, {"plain": 1.0, 1: 2.0, 2: 1.5}
    monkeypatch.setattr(autotune, "compare", lambda *given: {system: rates[system] for system in compare(*given)})
    assert run(["advise", f"{__file__}:{job}", "--seconds", "0.1", "--json", "advice.json"]) == 0
    advice = json.loads(Path("advice.json").read_text())
    assert (advice["use"], advice["gain"]) == ("1", 2.0)


def test_the_copies_of_a_trace_and_a_report_have_the_runs_optimizations(job, monkeypatch):
    schedules, leave = [], wavelet.Wavelet.__exit__

    def noting_exit(engine, *error):
        schedules.append(engine.schedule)
        leave(engine, *error)

    monkeypatch.setattr(wavelet.Wavelet, "__exit__", noting_exit)
    assert run(["train", f"{__file__}:{job}", "--trace", "trace.json", "--report", "page.html"]) == 0
    real, *copies = schedules
    assert real.rewritten or real.computed < 1
    assert len(copies) == 3
    timeline, *usages = copies
    # Timing a block hooks the gradient of its input, and here each layer is a block, so none fuses with the next.
    assert set(timeline.rewritten) == set(real.rewritten) - {"fused activations", "recomputed activations"}
    assert [set(usage.rewritten) for usage in usages] == [set(real.rewritten)] * 2
    for copy in copies:
        assert (copy.computed < 1) == (real.computed < 1), copy.explain()
