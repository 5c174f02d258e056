"""The code in the guides has the effects that they state."""

import re

import pytest
import torch
import transformers
from torch import nn

import wavelet
from tests.docs.test_docs import PAGES, ROOT, _script, assert_shows, name
from tests.exchange import ranks
from wavelet.tools.cli import app

ON_TWO_RANKS = re.compile(r"^<!-- on two ranks -->\n```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)


@pytest.mark.distributed
@pytest.mark.parametrize("page", [page for page in PAGES if ON_TWO_RANKS.search(page.read_text("utf-8"))], ids=name)
def test_a_script_for_two_ranks_prints_what_its_page_shows(page, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(ON_TWO_RANKS.search(page.read_text("utf-8"))[1], encoding="utf-8")
    assert_shows(page, ranks.command(script, function=_script))


def test_the_command_shows_its_data_as_the_page_does(tmp_path, capsys):
    page = ROOT / "docs" / "fine-tuning.md"
    header, *rows = re.search(r"```csv\n(.*?)```", page.read_text("utf-8"), re.DOTALL)[1].splitlines()
    rows += [row.replace(" ", f" {n} ", 1) for n in range(99) for row in rows]  # copies could not be held out
    (tmp_path / "train.csv").write_text("\n".join([header, *rows]), encoding="utf-8")
    transformers.BertConfig().save_pretrained(tmp_path / "model")
    assert app.run(["train", str(tmp_path / "model"), "--data", str(tmp_path / "train.csv"), "--dry-run"]) == 0
    assert_shows(page, capsys.readouterr().out)


def square_loss(model, batch):
    return model(batch).square().mean()


@pytest.mark.parametrize(
    ("options", "is_split"),
    [
        ({}, False),
        ({"budget": "64GiB"}, False),
        ({"budget": "2x"}, True),
        ({"budget": "2x", "accumulate": 2}, False),
        ({"budget": "64GiB", "microbatches": 1}, False),
    ],
    ids=str,
)
def test_only_a_multiple_splits_a_batch_that_would_fit(options, is_split):
    model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 3))
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters()), square_loss, **options) as engine:
        engine.step(torch.randn(16, 8))
    assert (engine.schedule.microbatches > 1) == is_split, engine.schedule


@pytest.mark.parametrize(("budget", "is_tight"), [(None, False), ("64GiB", False), ("8MiB", True)])
def test_only_a_tight_budget_loses_the_image_kernels(budget, is_tight, large_models):
    torch.manual_seed(0)
    blocks = [nn.Sequential(nn.Conv2d(32, 32, 3, padding=1), nn.BatchNorm2d(32), nn.ReLU()) for _ in range(3)]
    with wavelet.Wavelet(nn.Sequential(*blocks), None, square_loss, budget=budget) as engine:
        engine.backward(torch.randn(4, 32, 16, 16))
    assert ("channels-last" in engine.schedule.rewritten) != is_tight, engine.schedule


def test_by_default_the_loss_runs_once_on_the_whole_batch(large_models):
    sizes = []

    def loss(model, batch):
        sizes.append(len(batch))
        return square_loss(model, batch)

    with wavelet.Wavelet(nn.Linear(8, 3), None, loss) as engine:
        for _ in range(3):
            engine.backward(torch.randn(16, 8))
    assert sizes == [16, 16, 16]


def test_a_check_restores_the_modules_and_nothing_else(large_models):
    model, calls = nn.Linear(8, 3), []
    model.num_calls = 0

    def loss(model, batch):
        model.num_calls += 1
        calls.append(engine.checking)
        return square_loss(model, batch)

    with wavelet.Wavelet(model, None, loss, microbatches=2) as engine:
        engine.backward(torch.randn(16, 8))
    assert calls.count(True) > 0
    assert calls.count(False) == model.num_calls == 2


def coupled_loss(model, batch):
    return square_loss(model, batch + batch.roll(1, 0))


def test_the_check_keeps_a_batch_with_coupled_samples_whole(large_models):
    with wavelet.Wavelet(nn.Linear(8, 3), None, coupled_loss, microbatches="auto") as engine:
        engine.backward(torch.randn(16, 8))
    assert engine.schedule.microbatches == 1
    assert "the loss couples its samples" in engine.schedule.reason


def test_a_number_splits_such_a_batch_with_a_warning():
    with (
        wavelet.Wavelet(nn.Linear(8, 3), None, coupled_loss, microbatches=2) as engine,
        pytest.warns(wavelet.ScheduleWarning, match="couples its samples"),
    ):
        engine.backward(torch.randn(16, 8))
    assert engine.schedule.microbatches == 2
