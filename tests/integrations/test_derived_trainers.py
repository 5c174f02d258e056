"""The trainers of TRL and sentence-transformers, each against the unmodified one."""

import os
import random
from unittest import mock

import pytest

# Neither can be installed beside the oldest transformers and accelerate, with which `make lowest-versions` runs.
pytest.importorskip("sentence_transformers")
pytest.importorskip("trl")

import sentence_transformers
import tokenizers
import torch
import transformers
import trl
from datasets import Dataset
from huggingface_hub import constants
from peft import LoraConfig
from sentence_transformers.sentence_transformer import losses

from tests.exchange.ranks import command
from wavelet.batch import cost
from wavelet.integrations.transformers import WaveletMixin, patch_trainers

from .compare import ARGUMENTS, PREDICTED, SPLIT, assert_trains_alike

SIZES = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
WORDS = ["<pad>", "<eos>", *(f"w{number}" for number in range(30))]


@pytest.fixture(autouse=True)
def _offline(monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)


def tokenizer():
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: i for i, word in enumerate(WORDS)}, "<pad>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<eos>")


def rows(count, *columns, **others):
    draw = random.Random(0)
    texts = {
        name: [" " + " ".join(draw.choices(WORDS[2:], k=draw.randint(2, 9))) for _ in range(count)] for name in columns
    }
    return Dataset.from_dict(texts | others)


def llama(kind=transformers.LlamaForCausalLM):
    return kind(transformers.LlamaConfig(**SIZES, pad_token_id=0, eos_token_id=1, num_labels=1, initializer_range=0.2))


def lora():
    return {"peft_config": LoraConfig(r=2, target_modules=["v_proj"], init_lora_weights=False)}


def reference():
    return {"ref_model": llama()}


def compare(folder, name, data, more=dict, options=SPLIT, **arguments):
    def make(kind):
        model = llama(transformers.LlamaForSequenceClassification) if name == "Reward" else llama()
        config = getattr(trl, f"{name}Config")(str(folder), **ARGUMENTS, **arguments)
        return kind(model=model, args=config, train_dataset=data, processing_class=tokenizer(), **more())

    return assert_trains_alike(getattr(trl, f"{name}Trainer"), make, options)


@pytest.mark.parametrize("more", [dict, lora])
def test_sft(tmp_path, more):
    schedules = compare(tmp_path, "SFT", rows(21, "prompt", "completion"), more, gradient_accumulation_steps=2)
    assert all(each.microbatches > 1 and each.trimmed and each.computed < 1 for each in schedules)


@pytest.mark.parametrize(("strategy", "splits"), [("bfd", False), ("wrapped", True)])
def test_sft_with_packing(tmp_path, strategy, splits):
    schedules = compare(tmp_path, "SFT", rows(30, "text"), packing=True, packing_strategy=strategy, max_length=16)
    assert (schedules[0].microbatches > 1) == splits


@pytest.mark.ci_cases("1", "3")
@pytest.mark.parametrize("last", range(1, 7))
def test_dpo_with_every_size_of_last_batch(tmp_path, last):
    data = rows(6 + last, "prompt", "chosen", "rejected")
    schedules = compare(tmp_path, "DPO", data, reference, per_device_train_batch_size=6)
    assert [each.microbatches > 1 for each in schedules] == [True, last > 1]


def test_dpo_with_lora(tmp_path):
    assert all(
        each.microbatches > 1 for each in compare(tmp_path, "DPO", rows(21, "prompt", "chosen", "rejected"), lora)
    )


def test_dpo_with_lora_skips_in_whole_batches_under_checkpointing(tmp_path):
    data = rows(21, "prompt", "chosen", "rejected")
    schedules = compare(tmp_path, "DPO", data, lora, {}, gradient_checkpointing=True)
    assert all(each.computed < 1 for each in schedules)


def test_reward_with_margins(tmp_path):
    data = rows(13, "chosen", "rejected", margin=[number / 10 for number in range(13)])
    assert all(each.microbatches > 1 for each in compare(tmp_path, "Reward", data))


def on_ranks(folder):
    constants.HF_HUB_OFFLINE, cost.MIN_WORK = True, 0
    for name, columns, more in (
        ("SFT", ("prompt", "completion"), lora),
        ("DPO", ("prompt", "chosen", "rejected"), reference),
        ("Reward", ("chosen", "rejected"), dict),
    ):
        data = rows(48, *columns)
        with mock.patch.object(cost, "MAX_MICROBATCHES", 2 + 2 * int(os.environ["RANK"])):
            schedules = compare(folder, name, data, more, dataloader_drop_last=True)
        schedules += compare(folder, name, data, more, {}, dataloader_drop_last=True)
        assert all(each.computed < 1 for each in schedules), name


@pytest.mark.distributed
def test_two_ranks_skip_and_log_what_trl_does(tmp_path):
    command(tmp_path, function=on_ranks)


def test_an_asynchronous_rule_does_not_separate_pairs(tmp_path):
    with pytest.raises(ValueError, match="does not support pairs"):
        compare(tmp_path, "Reward", rows(2, "chosen", "rejected"), options=PREDICTED)


@pytest.mark.parametrize(
    ("name", "columns", "more"),
    [("SFT", ("prompt", "completion"), lora), ("DPO", ("prompt", "chosen", "rejected"), reference)],
)
def test_by_default_the_loss_runs_once_for_each_batch_which_skips(tmp_path, name, columns, more):
    kind = getattr(trl, f"{name}Trainer")
    with mock.patch.object(kind, "compute_loss", autospec=True, side_effect=kind.compute_loss) as loss:
        schedules = compare(tmp_path, name, rows(24, *columns), more, {})
    of_wavelet = [isinstance(call.args[0], WaveletMixin) for call in loss.call_args_list]
    assert of_wavelet == [False] * 3 + [True] * 3
    assert all(each.microbatches == 1 and each.computed < 1 for each in schedules)


@pytest.mark.parametrize("name", ["GRPO", "RLOO"])
def test_trainers_that_generate_their_batches(tmp_path, name):
    def reward(completions, **_):
        return [float(each.count("1")) for each in completions]

    schedules = compare(
        tmp_path,
        name,
        rows(4, "prompt"),
        lambda: {"reward_funcs": reward},
        num_generations=4,
        max_completion_length=5,
        num_iterations=2,
        beta=0.0,  # which needs no reference model
        epsilon=1e-4,  # so that tokens are clipped in each second step, which the logged ratios show
    )
    assert all(each.is_optimized and each.microbatches > 1 for each in schedules)


def test_grpo_logs_its_metrics_although_a_microbatch_has_only_truncated_completions(tmp_path):
    def reward(completions, **_):
        return [float(completion.count("1")) for completion in completions]

    schedules = compare(
        tmp_path,
        "GRPO",
        rows(8, "prompt"),
        lambda: {"reward_funcs": reward},
        num_generations=4,
        max_completion_length=20,
        mask_truncated_completions=True,
    )
    assert any(schedule.microbatches > 1 for schedule in schedules)


@pytest.mark.parametrize(
    ("loss", "splits"),
    [
        ("CosineSimilarityLoss", True),
        ("MultipleNegativesRankingLoss", False),
        ("CachedMultipleNegativesRankingLoss", False),
    ],
)
@pytest.mark.parametrize("options", [{}, SPLIT], ids=["whole", "split"])
def test_sentence_transformers(tmp_path, loss, splits, options):
    transformers.set_seed(0)
    config = transformers.BertConfig(**SIZES, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    transformers.BertModel(config).save_pretrained(tmp_path)
    tokenizer().save_pretrained(tmp_path)

    def make(kind):
        model = sentence_transformers.SentenceTransformer(str(tmp_path), device="cpu", local_files_only=True)
        arguments = sentence_transformers.SentenceTransformerTrainingArguments(str(tmp_path), **ARGUMENTS)
        data = rows(14, "one", "other", label=[0.0, 1.0] * 7)
        return kind(model=model, args=arguments, train_dataset=data, loss=getattr(losses, loss)(model))

    schedules = assert_trains_alike(sentence_transformers.SentenceTransformerTrainer, make, options)
    assert {each.microbatches > 1 for each in schedules} == {splits and bool(options)}


def test_by_default_the_loss_of_sentence_transformers_runs_once_for_each_batch_which_skips(tmp_path):
    transformers.BertModel(transformers.BertConfig(**SIZES)).save_pretrained(tmp_path)
    tokenizer().save_pretrained(tmp_path)
    model = sentence_transformers.SentenceTransformer(str(tmp_path), device="cpu", local_files_only=True)
    arguments = sentence_transformers.SentenceTransformerTrainingArguments(str(tmp_path), **ARGUMENTS)
    loss, sizes = losses.MultipleNegativesRankingLoss(model), []
    loss.register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0][0]["input_ids"])))
    kind = type("InWaves", (WaveletMixin, sentence_transformers.SentenceTransformerTrainer), {})
    trainer = kind(model, arguments, rows(21, "one", "other"), loss=loss)
    trainer.train()
    assert sizes == [8, 8, 5]
    assert trainer.last_schedule.computed < 1


def test_a_cached_loss_gets_the_same_dropout_masks_in_both_of_its_passes(tmp_path):
    transformers.BertModel(transformers.BertConfig(**SIZES)).save_pretrained(tmp_path)
    tokenizer().save_pretrained(tmp_path)
    model = sentence_transformers.SentenceTransformer(str(tmp_path), device="cpu", local_files_only=True)
    arguments = sentence_transformers.SentenceTransformerTrainingArguments(str(tmp_path), **ARGUMENTS)
    trainer = sentence_transformers.SentenceTransformerTrainer(
        model, arguments, rows(8, "one", "other"), loss=losses.CachedMultipleNegativesRankingLoss(model)
    )
    passes = {False: [], True: []}
    model.register_forward_hook(
        lambda _, __, output: passes[torch.is_grad_enabled()].append(output["sentence_embedding"].detach().clone())
    )
    with patch_trainers() as patch:
        trainer.train()
    assert len(passes[True]) == 2
    torch.testing.assert_close(passes[False], passes[True])
    assert "fast dropout" in patch.last_schedule.rewritten


def test_a_cross_encoder_skips_the_padding_that_its_loss_makes(tmp_path):
    transformers.set_seed(0)
    config = transformers.BertConfig(**SIZES, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0, num_labels=1)
    transformers.BertForSequenceClassification(config).save_pretrained(tmp_path)
    tokenizer().save_pretrained(tmp_path)

    def make(kind):
        model = sentence_transformers.CrossEncoder(str(tmp_path), device="cpu", local_files_only=True)
        arguments = sentence_transformers.CrossEncoderTrainingArguments(str(tmp_path), **ARGUMENTS)
        return kind(model=model, args=arguments, train_dataset=rows(16, "one", "other", label=[1.0] * 16))

    schedules = assert_trains_alike(sentence_transformers.CrossEncoderTrainer, make, {"microbatches": 2})
    assert all(each.trimmed and each.computed < 1 for each in schedules)


ONE_WAVE = {"update": "delayed", "waves": 1}
"""The waves' driver, with the plain loop's update."""


@pytest.mark.parametrize("name", ["SentenceTransformer", "CrossEncoder"])
def test_an_asynchronous_rule_takes_a_loss_that_holds_the_model(tmp_path, name):
    config = transformers.BertConfig(**SIZES, num_labels=1, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    transformers.BertForSequenceClassification(config).save_pretrained(tmp_path)
    tokenizer().save_pretrained(tmp_path)

    def make(kind):
        model = getattr(sentence_transformers, name)(str(tmp_path), device="cpu", local_files_only=True)
        arguments = getattr(sentence_transformers, f"{name}TrainingArguments")(str(tmp_path), **ARGUMENTS)
        return kind(model=model, args=arguments, train_dataset=rows(16, "one", "other", label=[0.0, 1.0] * 8))

    schedules = assert_trains_alike(getattr(sentence_transformers, f"{name}Trainer"), make, ONE_WAVE)
    assert {each.name for each in schedules} == {"asynchronous"}


def test_an_asynchronous_rule_takes_dpo_with_adapters(tmp_path):
    schedules = compare(tmp_path, "DPO", rows(24, "prompt", "chosen", "rejected"), lora, ONE_WAVE)
    assert {each.name for each in schedules} == {"asynchronous"}
