"""`wavelet bench`: its tables and results, and what it refuses."""

import json
from pathlib import Path

import pytest
from scipy.stats import binomtest

from wavelet.jobs import load
from wavelet.tools.bench.hosts import why_not
from wavelet.tools.cli.bench_paired import describe_chance

from .conftest import write_job


def test_update_rules_get_rows_and_a_validation_loss(here, tiny, tmp_path):
    rules = "--update", "neighbour", "--update", "delayed", "--waves", 3
    code, printed = here("bench", tiny, "--steps", 6, "--rounds", 1, *rules, "--json", "out.json")
    assert code == 0
    assert f"{tiny}: 1 × 6 batches" in printed.out.splitlines()
    assert "Wavelet neighbour" in printed.out.partition("Loss on the same batches")[2]
    document = json.loads((tmp_path / "out.json").read_text())
    assert document.keys() == {"schema_version", "command", "command_line", "machine", "versions", "paired", "means"}
    rows = document["paired"][0]["rows"]
    assert list(rows) == ["written", "tuned", "default", "neighbour", "delayed"]
    assert "3 waves" in rows["neighbour"]["schedule"]
    losses = {name: row["validation_loss"] for name, row in rows.items()}
    assert losses["default"] == pytest.approx(losses["written"]) != losses["neighbour"]


def test_demo(here, tiny):
    code, printed = here("bench", tiny, "--demo", "--rounds", 1, "--steps", 2)
    assert code == 0
    assert "Wavelet" in printed.out.partition("Loss on the same batches")[2]
    assert "tuned" not in printed.out


def test_the_paired_demo_shows_its_progress_without_a_terminal(here, tiny):
    code, printed = here("bench", tiny, "--rows", "default", "--demo", "--rounds", 2, "--steps", 2)
    assert code == 0
    assert [line.partition(",")[0] for line in printed.err.splitlines() if line.startswith("Wavelet: ")] == [
        *("Wavelet: round 1 of 2", "Wavelet: round 2 of 2")
    ]


def range_by_chance(num_right, num_samples):
    lowest, highest = binomtest(num_right, num_samples).proportion_ci(method="wilson")
    return f"On {num_samples} validation samples, chance allows an accuracy of {lowest:.0%} to {highest:.0%}."


def test_the_demo_says_how_far_its_accuracy_varies(here):
    code, printed = here(
        "bench", "digits-cnn", "--rows", "default", "--demo", "--rounds", 1, "--steps", 1, "--json", "a"
    )
    written = json.loads(Path("a").read_text())["paired"][0]["rows"]["written"]
    num_samples = sum(len(labels) for _, labels in load("digits-cnn").validation)
    assert (code, written["validation_samples"]) == (0, num_samples)
    assert range_by_chance(round(written["validation_accuracy"] * num_samples), num_samples) in printed.out


@pytest.mark.parametrize("num_right", [0, 1, 145, 191])
def test_chance_has_a_range_at_any_accuracy(num_right):
    said = describe_chance(num_right / 191, 191)
    assert said.startswith(range_by_chance(num_right, 191))
    assert max(map(len, said.splitlines())) <= 80


def test_a_job_that_only_fails_while_training(wavelet, tmp_path):
    done = wavelet("bench", write_job(tmp_path / "late.py", loss="1 / 0"), "--steps", 4)
    assert done.returncode == 1
    assert 'late.py", line' in done.stderr
    assert done.stderr.splitlines()[-1] == "wavelet: the run failed: ZeroDivisionError: division by zero"


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["char-lstn"], "did you mean char-lstm?"),
        (["{tiny}", "--rows", "default,horovod"], "'horovod' is not one of written, tuned"),
        (["{tiny}", "--waves", "1"], "--waves"),
        (["{tiny}", "--rounds", "0"], "--rounds"),
        (["{tiny}", "--json", "missing/out.json"], "there is no folder missing"),
        ([], "JOB"),
    ],
)
def test_refusals(tiny, tmp_path, monkeypatch, capsys, arguments, sentence):
    from wavelet.tools.cli.app import run

    monkeypatch.chdir(tmp_path)
    assert run(["bench", *(argument.format(tiny=tiny) for argument in arguments)]) == 2
    printed = capsys.readouterr()
    assert printed.out == ""
    assert sentence in printed.err
    assert len(printed.err.splitlines()) == 1


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["--rate", "500mbit"], "--rate limits the bandwidth between ranks: give --ranks too"),
        (["--ranks", "1"], "--ranks"),
        (["--ranks", "2", "--compile", "--demo"], "--compile, --demo cannot be combined with --ranks"),
        (["--ranks", "2", "--rate", "fast"], "the bandwidth 'fast' makes no sense"),
        (["--ranks", "2", "--rate", "1gbit"], "not available here: it is Tuesday"),
        (["--exchange", "LocalSGD(8)"], "--exchange compares distributed strategies: give --ranks too"),
        (["--ranks", "2", "--exchange", "LokalSGD(8)"], "LokalSGD(8) is not known: give one of AllReduce, Bias"),
        (["--ranks", "2", "--exchange", "LocalSGD(0)"], "period"),
        (["--ranks", "2", "--rows", "tuned,sorted"], "sorted cannot run on several ranks"),
    ],
)
def test_refusals_over_ranks(tiny, monkeypatch, capsys, arguments, sentence):
    from wavelet.tools.cli.app import run
    from wavelet.tools.cli.bench import bench

    monkeypatch.setitem(bench.__globals__, "why_not", lambda: "it is Tuesday")
    assert run(["bench", tiny, *arguments]) == 2
    printed = capsys.readouterr()
    assert printed.out == ""
    assert sentence in printed.err
    assert len(printed.err.splitlines()) == 1


SAMPLED_JOB = """
import torch
from torch.nn.functional import mse_loss
import wavelet
from wavelet.jobs.batches import RandomBatches, ordered_batches

def job(seed=0):
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.ReLU(), torch.nn.Linear(8, 1))
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(1))
    gather = lambda numbers: (x[numbers], x[numbers].sum(1, keepdim=True))
    return wavelet.Job(
        model, torch.optim.SGD(model.parameters(), lr=0.1), lambda model, batch: mse_loss(model(batch[0]), batch[1]),
        RandomBatches(64, 8, gather), validation=ordered_batches(64, 64, gather),
    )
"""
NEEDS_NAMESPACES = pytest.mark.skipif(why_not() is not None, reason=f"needs_namespaces: {why_not()}")


def on_two_ranks(here, *options):
    Path("sampled.py").write_text(SAMPLED_JOB)
    code, printed = here("bench", "sampled.py", "--ranks", 2, "--rounds", 2, "--steps", 3, *options, "--json", "a.json")
    assert code == 0, printed
    return json.loads(Path("a.json").read_text())["paired"][0], printed.out


@pytest.mark.distributed
def test_on_two_ranks_the_default_learns_as_ddp(here):
    job, printed = on_two_ranks(here)
    assert list(job["rows"]) == ["written", "tuned", "default", "predicted", "neighbour"]
    assert (job["ranks"], job["failures"], job["groups"][0]["written"][0]["samples"]) == (2, {}, 2 * 3 * 8)
    assert job["rows"]["default"]["validation_loss"] == pytest.approx(job["rows"]["written"]["validation_loss"])
    assert "run under DDP" in printed


@pytest.mark.distributed
@pytest.mark.parametrize("rate", [None, pytest.param("1gbit", marks=NEEDS_NAMESPACES)])
def test_a_round_has_whole_periods_of_all_strategies(here, rate):
    strategies = "LocalSGD(period=4)", "LocalSGD(1)"
    options = [option for text in strategies for option in ("--exchange", text)]
    job, printed = on_two_ranks(here, "--rows", "written", *options, *(["--rate", rate] if rate else []))
    assert (job["steps"], job["rate"], list(job["rows"])) == (4, rate, ["written", *strategies])
    ddp, seldom, always = (row["validation_loss"] for row in job["rows"].values())
    assert always == pytest.approx(ddp, rel=1e-4) != seldom, "with SGD, a period of 1 is DDP"
    assert (rate or "loopback") in printed


IMAGE_JOB = """
import torch
import wavelet
from wavelet.jobs.batches import RandomBatches

def job(seed=0):
    model, images = torch.nn.Conv2d(3, 4, 3), torch.randn(64, 3, 8, 8)

    def loss(model, batch):
        tensors = batch, *(weight for weight in model.parameters() if weight.dim() == 4)
        return 0 * model(batch).sum() + sum(each.is_contiguous(memory_format=torch.channels_last) for each in tensors)

    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return wavelet.Job(model, optimizer, loss, RandomBatches(64, 8, images.__getitem__))
"""


@pytest.mark.distributed
def test_ddp_is_tuned_in_channels_last_too(here):
    Path("images.py").write_text(IMAGE_JOB)
    options = "--ranks", 2, "--rounds", 1, "--steps", 2, "--rows", "channels-last", "--json", "a.json"
    code, printed = here("bench", "images.py", *options)
    assert code == 0, printed
    rows = json.loads(Path("a.json").read_text())["paired"][0]["rows"]
    assert {name: row["last_loss"] for name, row in rows.items()} == {"written": 0, "channels-last": 2}
