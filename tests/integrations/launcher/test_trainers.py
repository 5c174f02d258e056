"""``wavelet.patch()`` with the Trainer and the libraries on it, against the same code without the patch."""

import re
import sys
from abc import ABC
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import pytest
import torch
import transformers
from transformers import Trainer

import wavelet
from tests.exchange.ranks import command
from tests.integrations.compare import ARGUMENTS, assert_close_weights, assert_same_logs, weights_of
from tests.integrations.test_own_steps import CallsTheAccelerator, make
from wavelet.integrations.launcher.front_ends import OLDEST_VERSIONS
from wavelet.integrations.launcher.patch import CommandPatch
from wavelet.integrations.schedule_log import ScheduleLog
from wavelet.integrations.transformers import patch_trainers
from wavelet.testing import as_large_model


def without_engine():
    return mock.patch("wavelet.integrations.gradient.Wavelet", side_effect=RuntimeError("no threads"))


def compare(make_trainer, **options):
    """Return the last schedule under the patch."""
    trainers = []
    for is_patched in (False, True):
        torch.manual_seed(0)
        trainer = make_trainer()
        start = weights_of(trainer.model)
        with wavelet.patch(**options) if is_patched else nullcontext() as patch:
            trainer.train()
        trainers.append(trainer)
    plain, patched = trainers
    assert_close_weights(start, weights_of(plain.model), weights_of(patched.model))
    assert_same_logs(plain.state.log_history, patched.state.log_history)
    assert (type(patched), vars(patched).keys()) == (type(plain), vars(plain).keys())
    return patch.last_schedule


class Prints(Trainer):
    def compute_loss(self, model, inputs, **options):
        print("samples:", len(inputs["labels"]))
        return super().compute_loss(model, inputs, **options)


def test_the_trainer_gains_and_the_summary_says_how(tmp_path, summary):
    assert compare(lambda: make(Trainer, tmp_path)).computed < 1
    assert re.match(r"Wavelet, in training:\n  Optimized forwards: 3\n  Linear layers: \d\d% ", summary())


def test_a_budget_gives_it_an_engine(tmp_path, summary):
    assert compare(lambda: make(Trainer, tmp_path), budget="2GiB").computed < 1
    assert re.fullmatch(r"Wavelet: optimized 3 of 3 training batches: skipping in 3(, [\w -]+ in \d)*\.\n", summary())


@pytest.mark.parametrize("name", ["SFT", "DPO", "GRPO", "SentenceTransformer"])
def test_libraries_keep_their_gain(tmp_path, monkeypatch, summary, name):
    from tests.integrations import test_derived_trainers as derived  # which skips the test without these libraries

    monkeypatch.setattr(derived.constants, "HF_HUB_OFFLINE", True)

    def of_trl():
        columns = {"SFT": ["completion"], "DPO": ["chosen", "rejected"], "GRPO": []}[name]
        arguments, more = {"gradient_accumulation_steps": 2}, derived.lora()
        if name == "GRPO":
            arguments = {"num_generations": 4, "max_completion_length": 5, "max_steps": 2, "beta": 0.0}
            more = {"reward_funcs": lambda completions, **_: [float(text.count("1")) for text in completions]}
        config = getattr(derived.trl, f"{name}Config")(str(tmp_path), **ARGUMENTS, **arguments)
        data, kind = derived.rows(16, "prompt", *columns), getattr(derived.trl, f"{name}Trainer")
        return kind(derived.llama(), args=config, train_dataset=data, processing_class=derived.tokenizer(), **more)

    def of_sentences():
        library = derived.sentence_transformers
        config = transformers.BertConfig(**derived.SIZES, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
        transformers.BertModel(config).save_pretrained(tmp_path)
        derived.tokenizer().save_pretrained(tmp_path)
        model = library.SentenceTransformer(str(tmp_path), device="cpu", local_files_only=True)
        arguments = library.SentenceTransformerTrainingArguments(str(tmp_path), **ARGUMENTS)
        loss = derived.losses.MultipleNegativesRankingLoss(model)
        return library.SentenceTransformerTrainer(model, arguments, derived.rows(16, "one", "other"), loss=loss)

    assert compare(of_sentences if name == "SentenceTransformer" else of_trl).computed < 1
    assert "Replays: 0" in summary()


def test_the_loss_runs_once_for_each_batch_and_gains_although_it_prints(tmp_path, capsys):
    assert compare(lambda: make(Prints, tmp_path)).computed < 1
    assert re.findall(r"samples: (\d+)", capsys.readouterr().out) == 2 * ["8", "8", "8"]


def test_a_script_that_asks_for_wavelet_itself_keeps_its_options_and_rules(tmp_path, summary):
    plain_train = Trainer.train
    with wavelet.patch() as outer:
        with patch_trainers(microbatches=2) as own:
            make(Prints, tmp_path).train()
        assert (own.last_schedule.microbatches, outer.last_schedule) == (2, None)
        make(Trainer, tmp_path).train()
    assert re.search(r"optimized 3 of 3 training batches.*Optimized forwards: 3\n", summary(), re.DOTALL)
    assert Trainer.train is plain_train


def test_a_class_of_another_layout_gets_the_budget_and_a_final_one_gains_without_it(tmp_path):
    class Abstract(ABC, Trainer):
        pass

    class Final(Trainer):
        def __init_subclass__(cls):
            raise TypeError("it is final")

    assert compare(lambda: make(Abstract, tmp_path), budget="2GiB").computed < 1
    with pytest.warns(wavelet.BudgetWarning, match=r"allows no subclass \(it is final\)") as warned:
        assert compare(lambda: make(Final, tmp_path), budget="2GiB").computed < 1
    assert [warning.category for warning in warned].count(wavelet.BudgetWarning) == 1


def test_a_patch_in_a_launched_script_keeps_the_commands_budget():
    with CommandPatch({"budget": "1GiB"}), wavelet.patch() as patch:
        assert patch.options == {"budget": "1GiB"}


def test_where_the_engine_cannot_start_the_script_gains_without_its_budget(tmp_path):
    with without_engine(), pytest.warns(wavelet.BudgetWarning, match=r"RuntimeError \(no threads\)"):
        assert compare(lambda: make(Trainer, tmp_path), budget="2GiB").computed < 1
    with without_engine(), patch_trainers(), pytest.raises(RuntimeError, match="no threads"):
        make(Trainer, tmp_path).train()


def test_a_step_with_its_own_backward_loses_the_budget_and_goes_on(tmp_path):
    kind = type("Own", (CallsTheAccelerator, Trainer), {})
    with pytest.warns(wavelet.BudgetWarning, match="cannot hold"):
        compare(lambda: make(kind, tmp_path), budget="2GiB")


def test_a_version_below_that_of_the_extra_gains_without_its_budget(tmp_path, monkeypatch):
    project = (Path(__file__).parents[3] / "pyproject.toml").read_text("utf-8")
    for name in ("transformers", "lightning"):
        assert f'"{name}>={".".join(map(str, OLDEST_VERSIONS[name]))}"' in project
    monkeypatch.setattr(sys.modules["transformers"], "__version__", "4.9.0")
    with pytest.warns(wavelet.BudgetWarning, match=r"transformers 4\.9\.0, which is older"):
        assert compare(lambda: make(Trainer, tmp_path), budget="2GiB").computed < 1


@pytest.mark.parametrize("budget", ["2Gigs", "0.5x", "0GiB", "", "12", 0, True, 1.5])
def test_a_wrong_budget_patches_nothing(budget):
    plain_train = Trainer.train
    with pytest.raises(ValueError, match="budget="):
        wavelet.patch(budget=budget)
    assert Trainer.train is plain_train


def test_the_summary_accounts_for_every_batch(summary):
    with wavelet.patch():
        for reason in "aaabbcd":
            ScheduleLog().note(wavelet.Schedule("serial", reason=reason))
    wanted = ["  3 ran plainly: a.", "  2 ran plainly: b.", "  2 ran plainly for other reasons."]
    assert summary().splitlines()[1:] == wanted


@pytest.mark.parametrize("budget", [None, "2GiB"])
def test_the_optimizers_state_gets_no_entry_of_wavelets(tmp_path, budget):
    class Looks(transformers.TrainerCallback):
        def on_step_end(self, *_, optimizer, **__):
            keys.update(optimizer.state_dict())

    keys, trainer = set(), make(Trainer, tmp_path)
    trainer.add_callback(Looks())
    with wavelet.patch(budget=budget) as patch:
        trainer.train()
    assert patch.last_schedule.computed < 1
    assert keys == {"state", "param_groups"}


class PrintsOnOneRank(Trainer):
    def compute_loss(self, model, inputs, **options):
        if self.args.process_index == 0 and self.state.global_step == 1:
            print("samples:", len(inputs["labels"]))
        return super().compute_loss(model, inputs, **options)


def on_ranks(folder):
    with as_large_model():
        assert compare(lambda: make(PrintsOnOneRank, folder)).computed < 1
        with without_engine():
            assert compare(lambda: make(Trainer, folder), budget="2GiB").computed < 1


@pytest.mark.distributed
def test_two_ranks_stay_in_step_if_one_prints_or_no_engine_starts(tmp_path):
    assert re.findall(r"samples: (\d+)", command(tmp_path, function=on_ranks)) == ["8", "8"]
