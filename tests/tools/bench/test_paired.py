"""The paired benchmark: its arithmetic on invented times, and its processes on a tiny job."""

from dataclasses import replace

import pytest
import torch

from tests.support import on_gpu
from tests.tools.cli.conftest import write_job
from wavelet.devices.allocator import VARIABLE
from wavelet.jobs import Job
from wavelet.tools.bench.paired import rounds
from wavelet.tools.bench.paired.building import build_loop, choose_num_parts
from wavelet.tools.bench.paired.named_loops import LOOPS
from wavelet.tools.bench.paired.rounds import PairedResults, RowEvents, compare, row_environment
from wavelet.tools.bench.paired.summary import means, summarize
from wavelet.tools.bench.paired.task import PairedTask
from wavelet.tools.cli.bench_paired import show_job


def run(*seconds, memory=100):
    totals = {"peak_resident_bytes": memory}
    return RowEvents([{"samples": 8, "seconds": took, "training_loss": 1.0} for took in seconds], totals, [10] * 6)


def summary(job, *groups):
    return summarize(PairedResults(PairedTask(job, rounds=3, steps=2), list(groups), matmul_rates=[10, 20]))


def test_ratios_are_paired():
    first = {"written": run(8, 4, 18), "default": run(2, 4, 6, memory=60)}
    slower_machine = {"written": run(16, 8, 36), "tuned": run(8, 4, 18)}
    found = summary("minilm", first, slower_machine)
    row = found["rows"]["default"]
    assert (row["ratio"], row["lowest"], row["highest"]) == (3, 1, 4)
    assert (row["memory_ratio"], row["of_limit"]) == (0.6, 60 / 12 / 20)
    gains = {name: gain["ratio"] for name, gain in found["gains"].items()}
    assert gains == {"tuning": 2, "over_tuned": 1.5}


def test_means_cover_all_jobs_in_every_row():
    fast = run(1, 1, 1)
    found = means(
        [
            summary("minilm", {"written": run(8, 8, 8), "tuned": run(4, 4, 4), "grouped": fast, "compiled": fast}),
            summary("resnet50", {"written": run(2, 2, 2), "tuned": fast}),
            summary("dinov2", {"written": run(16, 16, 16), "tuned": fast}),
        ]
    )
    ratios = {name: row["ratio"] for name, row in found["rows"].items()}
    assert ratios == pytest.approx({"written": 1, "tuned": (2 * 2 * 16) ** (1 / 3), "grouped": (8 * 2 * 16) ** (1 / 3)})


def test_each_row_has_its_allocator(monkeypatch):
    monkeypatch.setenv(VARIABLE, "pool")
    monkeypatch.setenv("LD_PRELOAD", "libtcmalloc.so.4")
    assert "LD_PRELOAD" not in row_environment("written")
    assert [row_environment(row).get(VARIABLE) for row in ("written", "tuned", "default")] == ["system", "pool", None]


def test_rows_that_do_not_fit_together_train_alike(tmp_path, monkeypatch, capsys, forked_workers):
    monkeypatch.setattr(rounds, "available_bytes", lambda device: 0)
    task = PairedTask(write_job(tmp_path / "tiny.py"), rounds=2, steps=3, evaluate=True)
    found = summarize(
        compare(task, ["default", "tuned", "grouped", "sorted", "channels-last"], lambda row, event: None)
    )
    assert found["failures"] == {}
    assert [list(group) for group in found["groups"]] == [["written", "tuned"], ["written", "default"]]
    for key in ("first_loss", "last_loss", "validation_loss"):
        assert found["rows"]["default"][key] == pytest.approx(found["rows"]["written"][key], rel=1e-4)
    show_job(found)
    assert "Wavelet over the tuned loop" in capsys.readouterr().out


PADDED_TEXTS = """
from tests.tools.bench.test_paired import text_job

def job():
    return text_job("bert")
"""


def text_job(family):
    model = on_gpu.model_of(family, device="cpu").eval()
    batches = [on_gpu.batch_of(family, seed) for seed in range(3)]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return Job(model, optimizer, lambda model, batch: model(**batch), batches, samples_per_batch=1, clip_grad_norm=1)


@pytest.mark.parametrize("family", ["bert", "llama"])
def test_the_sorted_loop_trains_as_the_written_one(family):
    losses = {}
    for row in "written", "sorted":
        job = text_job(family)
        loop = build_loop(LOOPS[row], job, num_parts=3)
        losses[row] = [loop.step(batch)() for batch in job.loader]
    assert losses["sorted"] == pytest.approx(losses["written"], rel=1e-4)


def test_parts_that_change_the_loss_are_refused():
    job = replace(text_job("bert"), loss=lambda model, batch: model(**batch).loss * len(batch["labels"]))
    with pytest.raises(ValueError, match="do not give this job's loss"):
        choose_num_parts(job, [2], job.loader)


def test_the_loop_in_channels_last_converts_the_weights_and_the_images():
    def loss(model, batch):
        assert batch["images"].is_contiguous(memory_format=torch.channels_last)
        assert model.weight.is_contiguous(memory_format=torch.channels_last)
        return model(batch["images"]).mean()

    model, batch = torch.nn.Conv2d(3, 4, 3), {"images": torch.randn(2, 3, 8, 8), "labels": torch.arange(2)}
    job = Job(model, torch.optim.SGD(model.parameters()), loss, [batch], samples_per_batch=2)
    build_loop(LOOPS["channels-last"], job).step(batch)
    assert job.optimizer.param_groups[0]["fused"]


@pytest.mark.parametrize("peer", ["sorted", "channels-last"])
def test_a_job_gets_the_peer_that_suits_it(peer, tmp_path, forked_workers):
    (tmp_path / "texts.py").write_text(PADDED_TEXTS)
    task = PairedTask(str(tmp_path / "texts.py") if peer == "sorted" else "digits-cnn", rounds=1, steps=2)
    found = summarize(compare(task, ["sorted", "channels-last"], lambda row, event: None))
    assert found["failures"] == {}
    assert list(found["rows"]) == ["written", peer]
