"""`wavelet bench --paper` fits a small GPU, and goes on after a model that does not."""

import contextlib
import gc
import io
import itertools
import json
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from torch import nn

from tests.emulated_cuda.api import PROPERTIES
from tests.emulated_cuda.worker import on_cuda
from tests.support.on_gpu import CUDA
from wavelet._utils.turns import RunFailed
from wavelet.tools.bench.paper import data_parallel, measuring, models, sizing
from wavelet.tools.bench.paper.task import measure_task
from wavelet.tools.cli import bench_paper
from wavelet.tools.cli.app import run

from .test_paper import CPU, run_here

CARD = 16 * 10**9
VGGS = {"vgg16": ([2, 2, 3, 3, 3], 138_357_544), "vgg19_bn": ([2, 2, 4, 4, 4], 143_678_248)}


def tiny_cnn():
    return [nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(16, 1000)]


MINIATURE = models.PaperModel("Miniature", tiny_cnn, models.Size(4, 4), models.Size(16, 4))


def vgg(name):
    """Stands in for torchvision, which the tests do not need."""
    (depths, num_parameters), model, channels = VGGS[name], nn.Module(), 3
    model.features, model.avgpool = nn.Sequential(), nn.AdaptiveAvgPool2d(7)
    for depth, width in zip(depths, (64, 128, 256, 512, 512), strict=True):
        for _ in range(depth):
            norm = [nn.BatchNorm2d(width)] if name.endswith("bn") else []
            model.features.extend([nn.Conv2d(channels, width, 3, padding=1), *norm, nn.ReLU(inplace=True)])
            channels = width
        model.features.append(nn.MaxPool2d(2))
    hidden = [(nn.Linear(size, 4096), nn.ReLU(inplace=True), nn.Dropout()) for size in (512 * 7 * 7, 4096)]
    model.classifier = nn.Sequential(*itertools.chain(*hidden), nn.Linear(4096, 1000))
    assert sum(weight.numel() for weight in model.parameters()) == num_parameters
    return model


@pytest.mark.parametrize("name", models.MODELS)
def test_each_model_fits_16_gb_as_the_manual_says(monkeypatch, name):
    if name.startswith("vgg"):
        monkeypatch.setitem(sys.modules, "torchvision", SimpleNamespace(models=SimpleNamespace(get_model=vgg)))
    model = models.MODELS[name]
    needs = [sizing.gpu_need(model, num_ranks) for num_ranks in (1, 4)]
    if model.is_partitioned:
        needs.append(sizing.gpu_need(model, 4, is_partitioned=True))
    full = model.on_gpu.samples
    cells = [model.title, f"{full}: {needs[0].bytes_for(full) / 1e9:.0f} GB"]
    for need in needs:
        samples = need.fitted(full, CARD)
        assert need.bytes_for(samples) <= CARD
        cells.append(f"{samples}: {need.bytes_for(samples) / 1e9:.0f} GB")
    row = f"| {' | '.join(cells)} |"
    assert row in (Path(__file__).parents[3] / "benchmarks/papers/paper/README.md").read_text(encoding="utf-8"), row


@on_cuda
def test_the_computation_counts_all_copies_of_the_weights():
    def wide():
        return [nn.Flatten(), nn.Linear(12, 1000), nn.Linear(1000, 1000)]

    gc.collect()
    before = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    with mock.patch.object(torch.cuda, "reset_peak_memory_stats"):
        data_parallel.compare(models.PaperModel("Wide", wide), models.Size(2, 2), CUDA, 2)
    weights = sum(weight.nbytes for weight in nn.Sequential(*wide()).parameters())
    copies = (torch.cuda.max_memory_allocated() - before) / weights
    assert sizing.WEIGHT_COPIES - 2 < copies <= sizing.WEIGHT_COPIES, copies


@on_cuda
def test_the_rows_that_a_gpu_leaves_out_would_run_the_same_schedule():
    rows = data_parallel.compare(MINIATURE, MINIATURE.on_cpu, CUDA, 1)
    with mock.patch.object(data_parallel, "SAME_ON_GPU", {}):
        measured = data_parallel.compare(MINIATURE, MINIATURE.on_cpu, CUDA, 1)
    assert list(rows) == list(measured)
    assert data_parallel.SAME_ON_GPU
    for name, original in data_parallel.SAME_ON_GPU.items():
        assert rows[name]["same_as"] == original
        assert rows[name]["schedule"] == measured[name]["schedule"].partition(":")[0]  # without its reason


@on_cuda
def test_a_timed_turn_finds_its_own_pools_and_no_others():
    calls = mock.Mock()
    systems = {name: measuring.PaperSystem(getattr(calls, name), 1, nn.Module()) for name in ("first", "second")}
    with mock.patch.object(torch.cuda, "empty_cache", calls.free):
        measuring.measure(systems, CUDA, 1)
    assert [name for name, *_ in calls.mock_calls] == ["free", "first", "first", "free", "second", "second"]


@pytest.mark.parametrize(("flags", "samples"), [([], 4), (["--batch-size", "6"], 6)])
@on_cuda
def test_the_command_fits_its_batches_and_reports_a_full_gpu(flags, samples):
    retries = itertools.count()
    with (
        mock.patch.dict(models.MODELS, miniature=MINIATURE),
        mock.patch.object(PROPERTIES, "total_memory", sizing.gpu_need(MINIATURE, 1).bytes_for(5)),
        mock.patch.object(torch.cuda, "memory_stats", lambda _: {"num_alloc_retries": next(retries)}),
        mock.patch.object(bench_paper, "run_task", lambda task: vars(task) | measure_task(task, CUDA)),
        contextlib.redirect_stdout(io.StringIO()) as printed,
    ):
        assert run(["bench", "--paper", "miniature", "--device", "cuda", "--rounds", "1", *flags]) == 0
    assert f"batches of {samples} with" in printed.getvalue()
    assert "(num_alloc_retries: 1)" in printed.getvalue()
    assert "kernels" not in printed.getvalue()


def test_the_command_goes_on_after_a_model_that_does_not_fit(monkeypatch, tmp_path, capsys):
    def run_task(task):
        if task.model == "vgg-16":
            raise RunFailed("OutOfMemoryError: CUDA out of memory.")
        return run_here(task)

    monkeypatch.setitem(models.MODELS, "miniature", MINIATURE)
    monkeypatch.setattr(bench_paper, "run_task", run_task)
    assert run(["bench", "--paper", "vgg-16", "miniature", "--rounds", "1", "--json", f"{tmp_path}/paper.json"]) == 1
    stored = json.loads((tmp_path / "paper.json").read_text())
    assert [[task["model"] for task in stored[key]] for key in ("failed", "paper")] == [["vgg-16"], ["miniature"]]
    assert "vgg-16 with --batch-size 4" in capsys.readouterr().err


def test_the_papers_rule_asks_for_the_papers_schedule():
    with mock.patch.object(data_parallel, "Wavelet") as engine:
        data_parallel.compare(MINIATURE, MINIATURE.on_cpu, CPU, 1)
    assert [call.kwargs.get("microbatches") for call in engine.call_args_list if "update" in call.kwargs] == [1]
