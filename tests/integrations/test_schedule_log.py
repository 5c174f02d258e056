"""Each integration says how its batches run, keeps the last schedule, and names the extra that it lacks."""

import importlib
import logging
import sys
from dataclasses import replace

import pytest

from wavelet.integrations.accelerate import Waves
from wavelet.integrations.lightning import WaveletStrategy
from wavelet.integrations.schedule_log import NUM_BATCHES_TO_REPEAT, ScheduleLog
from wavelet.integrations.transformers import WaveletTrainer
from wavelet.waves.schedules.schedule import Schedule

from .compare import PREDICTED
from .test_accelerate import epoch, prepared
from .test_lightning import Classifier, fitted
from .test_transformers import language_model, texts, trainer

pytestmark = pytest.mark.filterwarnings("ignore:.*does not have many workers")

SPLIT = Schedule("tick-tock", 2, 2, reason="it differs by 1e-07", computed=0.6)
WHOLE = Schedule("serial", reason="the batch is short")


def lines(capsys):
    return [line for line in capsys.readouterr().err.splitlines() if line.startswith("Wavelet: ")]


def with_trainer(folder, options):
    made = trainer(WaveletTrainer, folder, language_model(), texts(), options=options, max_steps=4)
    assert made.last_schedule is None
    made.train()
    return made.last_schedule


def with_lightning(folder, options):
    return fitted(folder, WaveletStrategy(**options), Classifier(), max_epochs=1).strategy.last_schedule


def with_accelerate(folder, options):
    accelerator, model, optimizer, *rest = prepared(1)
    with Waves(accelerator, model, optimizer, **options) as waves:
        epoch(accelerator, model, optimizer, *rest)
    assert "backward" not in vars(accelerator)
    return waves.last_schedule


@pytest.mark.parametrize("options", [{}, {**PREDICTED, "microbatches": 1}], ids=["synchronous", "predicted"])
@pytest.mark.parametrize("train", [with_trainer, with_lightning, with_accelerate])
def test_one_line_for_a_run_whose_schedule_stays(train, options, tmp_path, capsys):
    schedule = train(tmp_path, options)
    (line,) = lines(capsys)
    assert str(schedule).partition("(")[2] in line
    assert (schedule.name == "asynchronous") == bool(options)


@pytest.mark.parametrize("train", [with_trainer, with_accelerate])
def test_one_line_for_an_asynchronous_rule_with_the_default_options(train, tmp_path, capsys):
    schedule = train(tmp_path, PREDICTED)
    (line,) = lines(capsys)
    assert str(schedule).partition("(")[2] in line
    assert schedule.name == "asynchronous"
    assert (schedule.computed < 1) == (train is with_trainer)


def test_shares_and_errors_are_no_change(capsys):
    log, last = ScheduleLog(), replace(SPLIT, reason="it differs by 0.002")
    for schedule in (SPLIT, replace(SPLIT, computed=0.4), last):
        log.note(schedule)
    assert lines(capsys) == [f"Wavelet: {SPLIT}"]
    assert log.last is last


def test_an_earlier_schedule_is_logged_again_once_it_stays(capsys):
    log = ScheduleLog()
    for schedule in [SPLIT, WHOLE] * NUM_BATCHES_TO_REPEAT:
        log.note(schedule)
    assert lines(capsys) == [f"Wavelet: {SPLIT}", f"Wavelet: {WHOLE}"]
    for schedule in ([SPLIT] * NUM_BATCHES_TO_REPEAT + [WHOLE]) * 3:
        log.note(schedule)
    assert lines(capsys) == [f"Wavelet: {SPLIT}"]


@pytest.mark.parametrize("options", [{}, PREDICTED], ids=["synchronous", "predicted"])
@pytest.mark.parametrize(("level", "num_records"), [(logging.INFO, 1), (logging.WARNING, 0)])
def test_the_logger_takes_over_or_silences(level, num_records, options, tmp_path, caplog, capsys):
    with caplog.at_level(level, "wavelet"):
        schedule = with_accelerate(tmp_path, options)
    assert [record.message for record in caplog.records if "wavelet" in record.name] == [str(schedule)] * num_records
    assert not lines(capsys)


@pytest.mark.parametrize(
    ("name", "missing", "requirement"),
    [
        ("transformers", "accelerate.optimizer", "wavelet-train[transformers]"),
        ("transformers", "transformers", "wavelet-train[transformers]"),
        ("accelerate", "accelerate", "wavelet-train[accelerate]"),
        ("lightning", "lightning.pytorch.strategies", "wavelet-train[lightning]"),
        ("pytorch_lightning", "pytorch_lightning.strategies", "pytorch-lightning>=2.5.3"),
    ],
)
def test_a_missing_framework_names_what_to_install(name, missing, requirement, monkeypatch):
    monkeypatch.delitem(sys.modules, f"wavelet.integrations.{name}")
    monkeypatch.setitem(sys.modules, missing, None)
    with pytest.raises(ModuleNotFoundError) as error:
        importlib.import_module(f"wavelet.integrations.{name}")
    assert str(error.value).endswith(f'pip install "{requirement}"')
    assert error.value.name == missing
