"""`wavelet train` passes on how to split batches, and reports what ran."""

import json
from collections import Counter
from functools import partial
from unittest import mock

import pytest

from wavelet import Schedule
from wavelet.engine.evaluation import FastEvaluation
from wavelet.tools.cli.app import run
from wavelet.tools.cli.training import most_common


def train(job, path, *flags):
    assert run(["train", job, "--json", str(path), *flags]) == 0
    return json.loads(path.read_text())


def test_microbatches_train_like_the_plain_loop(tiny, tmp_path, capsys):
    split = train(tiny, tmp_path / "split.json", "--microbatches", "4", "--no-trim")
    assert (split["update"], split["microbatches"], split["trim"]) == ("synchronous", 4, False)
    assert "4 microbatches" in split["schedule"]
    assert f"Schedule: {split['schedule']}" in capsys.readouterr().out
    assert split["losses"] == pytest.approx(train(tiny, tmp_path / "plain.json", "--plain")["losses"], rel=1e-5)


def test_skipping_alone_can_be_turned_off(tiny, tmp_path):
    settings = train(tiny, tmp_path / "run.json", "--no-skip")
    assert (settings["skip"], settings["trim"]) == (False, True)


def test_the_help_has_the_data_before_the_engines_options(capsys):
    assert run(["train", "--help"]) == 0
    text = capsys.readouterr().out
    assert text.index("For example") < text.index("With a Hugging Face model") < text.index("How the engine runs")


def test_a_short_last_batch_does_not_stand_for_batches_of_varying_padding():
    usual = [Schedule("tick-tock", 2, 2, kept=kept) for kept in (0.6, 0.7)]
    assert most_common(Counter([*usual, Schedule("serial")])) == usual[-1]


def test_resync_alone_selects_its_rule(tiny, tmp_path):
    assert train(tiny, tmp_path / "run.json", "--resync", "4")["update"] == "neighbour"


PADDED_JOB = """
import torch, wavelet
from tests.support.texts import Text, classify, pooled, texts

def accuracy(model, batch):
    return (pooled(model, batch).argmax(1) == batch["classes"]).float().mean()

def make_job():
    model, batches = Text(dropout=0.1), list(map(texts, range(3)))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    return wavelet.Job(model, optimizer, classify, batches, samples_per_batch=12, validation=batches, metric=accuracy)
"""


def test_validation_skips_unless_that_is_turned_off_and_changes_no_step(tmp_path, large_models):
    (tmp_path / "padded.py").write_text(PADDED_JOB)
    arguments = "--epochs", "2", "--validate", "epochs", "--force"
    train_padded = partial(train, f"{tmp_path / 'padded.py'}:make_job", tmp_path / "run.json", *arguments)
    with mock.patch.object(FastEvaluation, "batch", autospec=True, side_effect=FastEvaluation.batch) as evaluated:
        plain = train_padded("--no-fast-evaluation")
        assert not evaluated.called
        fast = train_padded()
    assert max(call.args[0].schedule.computed for call in evaluated.call_args_list) < 1
    assert fast["losses"] == plain["losses"]
    for name in ("validation_loss", "validation_accuracy"):
        assert fast[name] == pytest.approx(plain[name], rel=1e-5)
