"""The Trainer's ``evaluate`` and ``predict``, also in TRL and sentence-transformers, against the unmodified trainer."""

import os
import re
from contextlib import nullcontext
from unittest import mock

import numpy
import pytest
import torch
import transformers
from transformers import Trainer

import wavelet
from tests.exchange.ranks import command
from wavelet.integrations.evaluation import TrainerEvaluation
from wavelet.integrations.summary import SUMMARY
from wavelet.integrations.transformers import WaveletMixin, WaveletTrainer, patch_trainers
from wavelet.testing import as_large_model

from .compare import ARGUMENTS, assert_same_logs, weights_of
from .test_transformers import classes, classifier, language_model, trainer

pytestmark = pytest.mark.usefixtures("large_models")


def padded_texts():
    return [{**row, "labels": row["input_ids"].masked_fill(row["attention_mask"] == 0, -100)} for row in classes()]


def tagger():
    config = language_model().config
    config.num_labels = config.vocab_size
    return transformers.AutoModelForTokenClassification.from_config(config)


def with_mixin(kind):
    return type("Fast", (WaveletMixin, kind), {})


def compare_predictions(folder, make_model, data, kind=Trainer):
    """Assert that the predictions, the labels and the metrics are equal. Return the last schedule."""
    plain, ours = (trainer(each, folder, make_model(), None) for each in (kind, with_mixin(kind)))
    wanted, found = plain.predict(data), ours.predict(data)
    numpy.testing.assert_allclose(found.predictions, wanted.predictions, atol=1e-5)
    numpy.testing.assert_array_equal(found.label_ids, wanted.label_ids)
    assert_same_logs([wanted.metrics], [found.metrics])
    return ours.last_evaluation_schedule


def test_predictions_skip_the_padding_outside_of_training(tmp_path):
    assert compare_predictions(tmp_path, classifier, classes()).computed < 1


@pytest.mark.parametrize("model", [tagger, language_model])
def test_predictions_for_each_token_have_the_plain_values_at_the_padding(tmp_path, model):
    assert compare_predictions(tmp_path, model, padded_texts()).computed == 1


@pytest.mark.parametrize("budget", [None, "2GiB"])
@pytest.mark.parametrize("is_fast", [True, False])
def test_the_launcher_evaluates_inside_and_outside_of_training(tmp_path, capsys, budget, is_fast):
    arguments = {"eval_dataset": classes(), "eval_strategy": "steps", "eval_steps": 2, "max_steps": 2}
    made = trainer(Trainer, tmp_path, classifier(), classes(), **arguments)
    with wavelet.patch(budget=budget, fast_evaluation=is_fast):
        made.train()
        found = made.evaluate()
        capsys.readouterr()
        SUMMARY.report()
    _, evaluation = capsys.readouterr().err.split("Wavelet, in evaluation:")
    assert f"Optimized forwards: {2 * len(made.get_eval_dataloader()) * is_fast}\n" in evaluation
    assert ("fast evaluation is turned off" in evaluation) != is_fast
    assert_same_logs([made.evaluate()], [found])


def test_a_language_models_predictions_without_padding_get_the_kernels(tmp_path):
    blocks = torch.randint(1, 20, (16, 16), generator=torch.Generator().manual_seed(0))
    data = [{"input_ids": ids, "attention_mask": torch.ones_like(ids), "labels": ids} for ids in blocks]
    schedule = compare_predictions(tmp_path, language_model, data)
    assert schedule.rewritten, schedule


def test_what_a_prediction_step_does_to_its_inputs_reaches_the_metrics(tmp_path):
    class Edits(Trainer):
        def prediction_step(self, model, inputs, *args, **kwargs):
            loss, logits, labels = super().prediction_step(model, inputs, *args, **kwargs)
            inputs["confidence"] = logits.softmax(-1).amax(-1)
            inputs["input_ids"] = inputs["input_ids"] + 1
            del inputs["attention_mask"]
            return loss, logits, labels

    def seen_by_metrics(kind):
        seen = []
        made = trainer(kind, tmp_path, classifier(), None, batch_eval_metrics=True, include_for_metrics=["inputs"])
        made.compute_metrics = lambda prediction, compute_result: seen.append(dict(prediction.inputs)) or {}
        made.evaluate(classes())
        return made, seen

    (_, wanted), (ours, found) = seen_by_metrics(Edits), seen_by_metrics(type("Fast", (WaveletMixin, Edits), {}))
    torch.testing.assert_close(found, wanted)
    assert ours.last_evaluation_schedule.computed < 1


def test_training_has_the_same_bits_with_and_without_it(tmp_path):
    runs = []
    for is_fast in (True, False):
        arguments = {"eval_dataset": padded_texts(), "eval_strategy": "steps", "eval_steps": 2, "max_steps": 5}
        options = {"fast_evaluation": is_fast}
        runs.append(
            trainer(WaveletTrainer, tmp_path, language_model(0.1), padded_texts(), options=options, **arguments)
        )
        runs[-1].train()
    fast, plain = runs
    assert torch.equal(weights_of(fast.model), weights_of(plain.model))
    assert_same_logs(plain.state.log_history, fast.state.log_history)
    assert fast.last_evaluation_schedule.computed < 1
    assert plain.last_evaluation_schedule is None


@pytest.mark.parametrize("options", [{"waves": 1}, {"microbatches": 1}, {"skip": False}], ids=str)
def test_what_is_off_in_training_is_off_in_evaluation(tmp_path, options):
    made = trainer(WaveletTrainer, tmp_path, classifier(), None, options=options)
    made.evaluate(classes())
    assert made.last_evaluation_schedule.computed == 1


def test_a_wrong_value_of_the_option_is_named(tmp_path):
    with pytest.raises(ValueError, match="fast_evaluation='no'"):
        trainer(WaveletTrainer, tmp_path, classifier(), None, options={"fast_evaluation": "no"})


def test_a_loss_that_logs_does_so_once_for_each_batch(tmp_path):
    class Logs(Trainer):
        def compute_loss(self, *args, **kwargs):
            loss, outputs = super().compute_loss(*args, **kwargs)
            self.log({"largest": outputs.logits.max().item()})
            return loss, outputs

    plain, ours = (trainer(kind, tmp_path, classifier(), None) for kind in (Logs, with_mixin(Logs)))
    plain.evaluate(classes())
    ours.evaluate(classes())
    assert_same_logs(plain.state.log_history, ours.state.log_history)
    assert ours.last_evaluation_schedule.computed < 1


@pytest.mark.parametrize("generates", [False, True])
def test_a_translator_gains_and_generates_the_same_text(tmp_path, generates):
    sizes = {"vocab_size": 64, "d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 1, "num_heads": 2}
    model = transformers.T5ForConditionalGeneration(transformers.T5Config(**sizes, decoder_start_token_id=0))
    options = {"predict_with_generate": True, "prediction_loss_only": not generates, "generation_max_length": 4}
    arguments = transformers.Seq2SeqTrainingArguments(str(tmp_path), **ARGUMENTS, **options)
    ours = with_mixin(transformers.Seq2SeqTrainer)(model, arguments)
    wanted, found = transformers.Seq2SeqTrainer(model, arguments).predict(padded_texts()), ours.predict(padded_texts())
    numpy.testing.assert_array_equal(found.predictions, wanted.predictions)
    assert_same_logs([wanted.metrics], [found.metrics])
    schedule = ours.last_evaluation_schedule
    assert generates or schedule.computed < 1, schedule


def compare_library(folder, name):
    """Return the schedule of the last batch that a library's trainer has evaluated under the patch."""
    from . import test_derived_trainers as derived  # which skips the test without these libraries

    def of_trl():
        columns = {"SFT": ["completion"], "DPO": ["chosen", "rejected"], "GRPO": []}[name]
        arguments, more = {}, derived.lora()
        if name == "GRPO":
            arguments = {"num_generations": 4, "max_completion_length": 5}
            more = {"reward_funcs": lambda completions, **_: [float(text.count("1")) for text in completions]}
        config = getattr(derived.trl, f"{name}Config")(str(folder), **ARGUMENTS, **arguments)
        data = dict.fromkeys(("train_dataset", "eval_dataset"), derived.rows(16, "prompt", *columns))
        kind = getattr(derived.trl, f"{name}Trainer")
        return kind(derived.llama(), args=config, processing_class=derived.tokenizer(), **data, **more)

    def of_sentences():
        library = derived.sentence_transformers
        transformers.BertModel(transformers.BertConfig(**derived.SIZES)).save_pretrained(folder)
        derived.tokenizer().save_pretrained(folder)
        model = library.SentenceTransformer(str(folder), device="cpu", local_files_only=True)
        arguments = library.SentenceTransformerTrainingArguments(str(folder), **ARGUMENTS)
        loss, data = derived.losses.MultipleNegativesRankingLoss(model), derived.rows(16, "one", "other")
        return library.SentenceTransformerTrainer(model, arguments, eval_dataset=data, loss=loss)

    logs, schedules, end = [], [], TrainerEvaluation.end

    def note_schedule(evaluation):
        schedules.append(evaluation.last_schedule)
        end(evaluation)

    for patch in (nullcontext, patch_trainers):
        torch.manual_seed(0)
        with mock.patch.object(derived.constants, "HF_HUB_OFFLINE", True), patch():
            made = of_sentences() if name == "SentenceTransformer" else of_trl()
            with mock.patch.object(TrainerEvaluation, "end", note_schedule):
                made.evaluate()
        logs.append(made.state.log_history)
    assert_same_logs(*logs)
    return schedules[-1]


@pytest.mark.parametrize("name", ["SFT", "DPO", "SentenceTransformer"])
def test_a_library_logs_its_own_metrics_and_skips(tmp_path, name):
    schedule = compare_library(tmp_path, name)
    assert schedule.computed < 1, schedule


def test_a_trainer_that_samples_its_batches_logs_the_same(tmp_path):
    assert compare_library(tmp_path, "GRPO").is_optimized


class ReadsPaddingOnOneRank(Trainer):
    def compute_loss(self, model, inputs, **kwargs):
        loss, outputs = super().compute_loss(model, inputs, **kwargs)
        return loss + int(os.environ["RANK"]) * outputs.logits.square().mean(), outputs


def on_ranks(folder):
    with as_large_model():
        assert compare_predictions(folder, classifier, classes()).computed < 1
        compare_predictions(folder, tagger, padded_texts(), ReadsPaddingOnOneRank)
        schedule = compare_library(folder, "SFT")
        assert schedule.computed < 1, schedule


@pytest.mark.distributed
def test_two_ranks_predict_in_the_same_order_and_decide_for_themselves(tmp_path):
    pytest.importorskip("tests.integrations.test_derived_trainers")  # whose skip would fail the ranks
    command(tmp_path, function=on_ranks)


def test_under_the_launcher_a_taggers_predictions_repeat_no_layer_but_the_last(tmp_path, capsys):
    made = trainer(Trainer, tmp_path, tagger(), padded_texts())
    wanted = made.predict(padded_texts()).predictions
    with wavelet.patch():
        torch.testing.assert_close(made.predict(padded_texts()).predictions, wanted, rtol=1e-4, atol=1e-5)
        SUMMARY.report()
    printed = capsys.readouterr().err
    sizes = [layer.weight.numel() for layer in made.model.modules() if isinstance(layer, torch.nn.Linear)]
    assert int(re.search(r"Linear layers: (\d+)%", printed)[1]) <= 100 * (1 + sizes[-1] / sum(sizes))
    assert "Replays: 2" in printed
