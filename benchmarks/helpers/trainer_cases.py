"""Each trainer with a pretrained model and real text, as its users would run it."""

from __future__ import annotations

import io
import subprocess
import time
import wave
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from itertools import islice
from statistics import fmean
from typing import Any

import numpy
import torch
import transformers
from torch.utils.data import DataLoader

from .trainer_sides import BANKING, GSM8K, TrainerSide

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
SMOLLM = "HuggingFaceTB/SmolLM2-135M-Instruct"
GPT2 = "distilbert/distilgpt2"
T5 = "google-t5/t5-small"
RERANKER = "cross-encoder/ms-marco-MiniLM-L6-v2"
WAV2VEC2 = "facebook/wav2vec2-base-960h"
DEFAULT_BATCH = 8
RATE, SPEECH_BATCH, SPEECH_PADDING = 16_000, 4, 1 / 3
SPOKEN_CHARACTERS = range(35, 70)
"""That makes clips of two to four seconds, none of which is longer than a batch that is padded by a third."""
COMPLETION_TOKENS = 48
"""About the length of the shortest question of GSM8K in the chat template."""


def pretrained(task: str, name: str, **options: Any) -> tuple[Any, Any]:
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    model = getattr(transformers, f"AutoModelFor{task}").from_pretrained(name, dtype=torch.float32, **options)
    return model.train(), tokenizer


def classification(side: TrainerSide) -> tuple[Any, DataLoader[Any]]:
    model, tokenizer = pretrained("SequenceClassification", MINILM, num_labels=77)
    rows = side.rows(BANKING)
    classes = sorted({row["category"] for row in rows})
    data: Any = [{**tokenizer(row["text"]), "labels": classes.index(row["category"])} for row in rows]
    return model, DataLoader(data, 32, collate_fn=transformers.DataCollatorWithPadding(tokenizer))


def preferences(side: TrainerSide) -> Any:
    """Banking77's questions, each with its own intent as the chosen answer and another's as the rejected one."""
    from datasets import Dataset

    rows = side.rows(BANKING)
    intents = [" " + row["category"].replace("_", " ") for row in rows]
    return Dataset.from_dict({"prompt": [row["text"] for row in rows], "chosen": intents, "rejected": intents[::-1]})


def trainer(side: TrainerSide) -> None:
    model, loader = classification(side)
    given = {"model": model, "train_dataset": loader.dataset, "data_collator": loader.collate_fn}
    side.train(transformers.Trainer, transformers.TrainingArguments, 32, **given)


def seq2seq(side: TrainerSide) -> None:
    model, tokenizer = pretrained("Seq2SeqLM", T5)
    data = [tokenizer(row["text"], text_target=row["category"].replace("_", " ")) for row in side.rows(BANKING)]
    given = {
        "model": model,
        "train_dataset": data,
        "data_collator": transformers.DataCollatorForSeq2Seq(tokenizer, model),
    }
    side.train(transformers.Seq2SeqTrainer, transformers.Seq2SeqTrainingArguments, 16, **given)


def sft(side: TrainerSide, *, packing: bool) -> None:
    from datasets import Dataset
    from peft import LoraConfig
    from trl import SFTConfig, SFTTrainer

    model, tokenizer = pretrained("CausalLM", GPT2 if packing else SMOLLM)
    data = Dataset.from_dict({"text": [row["question"] for row in side.rows(GSM8K)]})
    given = {"model": model, "train_dataset": data, "processing_class": tokenizer}
    if packing:
        side.train(SFTTrainer, partial(SFTConfig, packing=True, max_length=128), 1, **given)
    else:
        side.train(SFTTrainer, SFTConfig, 8, peft_config=LoraConfig(target_modules=["q_proj", "v_proj"]), **given)


def sft_as_it_comes(side: TrainerSide) -> None:
    """TRL's defaults are bfloat16 and activation checkpointing. The texts are short, since a plain step is so slow."""
    from datasets import Dataset
    from peft import LoraConfig
    from trl import SFTConfig, SFTTrainer

    model, tokenizer = pretrained("CausalLM", SMOLLM)
    data = Dataset.from_dict({"text": [row["text"] for row in side.rows(BANKING)]})
    given = {"model": model, "train_dataset": data, "processing_class": tokenizer, "peft_config": LoraConfig()}
    side.train(SFTTrainer, SFTConfig, DEFAULT_BATCH, in_float32=False, **given)


def dpo_as_it_comes(side: TrainerSide) -> None:
    from peft import LoraConfig
    from trl import DPOConfig, DPOTrainer

    model, tokenizer = pretrained("CausalLM", SMOLLM)
    given = {"model": model, "train_dataset": preferences(side), "processing_class": tokenizer}
    side.train(DPOTrainer, DPOConfig, DEFAULT_BATCH, in_float32=False, peft_config=LoraConfig(), **given)


def speech(side: TrainerSide) -> None:
    """Wav2Vec2 with its default SpecAugment and LayerDrop, on questions of Banking77 that espeak-ng reads aloud."""
    processor = transformers.AutoProcessor.from_pretrained(WAV2VEC2)
    model = transformers.AutoModelForCTC.from_pretrained(WAV2VEC2)
    torch.nn.init.uniform_(model.wav2vec2.masked_spec_embed)  # the checkpoint has none
    model.freeze_feature_encoder()
    texts = (row["text"] for row in side.rows(BANKING) if len(row["text"]) in SPOKEN_CHARACTERS)
    data = [{"audio": spoken(text), "text": text.upper()} for text in islice(texts, SPEECH_BATCH * side.steps)]

    def collate(clips: list[dict[str, Any]]) -> Any:
        audio = [clip["audio"] for clip in clips]
        width = max(*map(len, audio), int(fmean(map(len, audio)) / (1 - SPEECH_PADDING)))
        batch = processor.feature_extractor(
            audio, sampling_rate=RATE, padding="max_length", max_length=width, return_attention_mask=True
        ).convert_to_tensors("pt")
        labels = processor.tokenizer([clip["text"] for clip in clips], padding=True, return_tensors="pt")
        return {**batch, "labels": labels["input_ids"].masked_fill(labels["attention_mask"] == 0, -100)}

    config = partial(transformers.TrainingArguments, remove_unused_columns=False)
    side.train(transformers.Trainer, config, SPEECH_BATCH, model=model, train_dataset=data, data_collator=collate)


def spoken(text: str) -> Any:
    """Return the samples of a text that espeak-ng reads, at the model's rate."""
    recording = subprocess.run(["espeak-ng", "--stdout"], input=text.encode(), capture_output=True, check=True).stdout
    with wave.open(io.BytesIO(recording)) as file:
        samples = numpy.frombuffer(file.readframes(file.getnframes()), "<i2") / 2**15
        times = numpy.arange(0, len(samples), file.getframerate() / RATE)
    return numpy.interp(times, numpy.arange(len(samples)), samples).astype("float32")


def long_sft(side: TrainerSide) -> None:
    """Whole problems of GSM8K, of which about a dozen are packed into a row."""
    from datasets import Dataset
    from peft import LoraConfig
    from trl import SFTConfig, SFTTrainer

    model, tokenizer = pretrained("CausalLM", SMOLLM)
    data = Dataset.from_dict({"text": [f"{row['question']}\n{row['answer']}" for row in side.rows(GSM8K)]})
    given = {"model": model, "train_dataset": data, "processing_class": tokenizer}
    config = partial(SFTConfig, packing=True, max_length=2048)
    side.train(SFTTrainer, config, 1, peft_config=LoraConfig(target_modules=["q_proj", "v_proj"]), **given)


def dpo(side: TrainerSide) -> None:
    from trl import DPOConfig, DPOTrainer

    model, tokenizer = pretrained("CausalLM", GPT2)
    side.train(DPOTrainer, DPOConfig, 4, model=model, train_dataset=preferences(side), processing_class=tokenizer)


def reward(side: TrainerSide) -> None:
    from trl import RewardConfig, RewardTrainer

    model, tokenizer = pretrained("SequenceClassification", MINILM, num_labels=1)
    tokenizer.eos_token = tokenizer.sep_token
    side.train(
        RewardTrainer, RewardConfig, 16, model=model, train_dataset=preferences(side), processing_class=tokenizer
    )


def grpo(side: TrainerSide) -> None:
    """Eight completions of one question of GSM8K, none longer than that. The time of generating them is left out."""
    from datasets import Dataset
    from trl import GRPOConfig, GRPOTrainer

    class Updates(GRPOTrainer):
        def _generate_and_score_completions(self, inputs: Any) -> Any:
            started = time.perf_counter()
            completions = super()._generate_and_score_completions(inputs)
            side.started += time.perf_counter() - started
            return completions

    def brevity(completions: list[Any], **_: Any) -> list[float]:
        return [-float(len(message["content"])) for (message,) in completions]

    model, tokenizer = pretrained("CausalLM", SMOLLM)
    prompts = [[{"role": "user", "content": row["question"]}] for row in side.rows(GSM8K)]
    given = {"model": model, "train_dataset": Dataset.from_dict({"prompt": prompts}), "processing_class": tokenizer}
    config = partial(GRPOConfig, num_generations=8, max_completion_length=COMPLETION_TOKENS)
    side.train(Updates, config, 8, reward_funcs=brevity, **given)


def qlora(side: TrainerSide) -> None:
    """The weights have four bits, which needs bitsandbytes."""
    from peft import LoraConfig, get_peft_model, prepare_model_for_kbit_training

    four_bits = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    model, tokenizer = pretrained("CausalLM", SMOLLM, quantization_config=four_bits, device_map="cpu")
    model = get_peft_model(prepare_model_for_kbit_training(model), LoraConfig(task_type="CAUSAL_LM"))
    data = [tokenizer(row["question"]) for row in side.rows(GSM8K)]
    collator = transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)
    given = {"model": model, "train_dataset": data, "data_collator": collator}
    side.train(transformers.Trainer, transformers.TrainingArguments, 8, **given)


def cross_encoder(side: TrainerSide) -> None:
    """Questions of GSM8K, of which every other has its own answer."""
    import sentence_transformers as st
    from datasets import Dataset
    from sentence_transformers.cross_encoder.losses import BinaryCrossEntropyLoss

    rows = side.rows(GSM8K)
    pairs = [
        {"query": row["question"], "passage": rows[index - index % 2]["answer"], "label": 1.0 - index % 2}
        for index, row in enumerate(rows)
    ]
    model = st.CrossEncoder(RERANKER, device="cpu")
    given = {"model": model, "train_dataset": Dataset.from_list(pairs), "loss": BinaryCrossEntropyLoss(model)}
    side.train(st.CrossEncoderTrainer, st.CrossEncoderTrainingArguments, 16, **given)


def contrastive(side: TrainerSide) -> None:
    import sentence_transformers as st
    from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

    model, data = st.SentenceTransformer(MINILM, device="cpu"), preferences(side).remove_columns("rejected")
    given = {"model": model, "train_dataset": data, "loss": MultipleNegativesRankingLoss(model)}
    side.train(st.SentenceTransformerTrainer, st.SentenceTransformerTrainingArguments, 32, **given)


def lightning(side: TrainerSide) -> None:
    from lightning.pytorch import LightningModule, Trainer

    from wavelet.integrations.lightning import WaveletStrategy

    class Module(LightningModule):
        def training_step(self, batch: Any, _: int) -> Any:
            loss = self.net(**batch).loss
            self.log("loss", loss)
            return loss

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters(), lr=5e-5)

        def on_train_start(self) -> None:
            side.wait()

        def on_train_batch_end(self, outputs: Any, *_: Any) -> None:
            side.stepped(float(outputs["loss"]), getattr(self.trainer.strategy, "engine", None))

    module = Module()
    module.net, loader = classification(side)
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    strategy = WaveletStrategy() if side.in_waves else "auto"
    Trainer(accelerator="cpu", strategy=strategy, max_steps=side.steps, gradient_clip_val=1.0, **quiet).fit(
        module, loader
    )


def accelerate(side: TrainerSide, *, passes_loss: bool) -> None:
    from accelerate import Accelerator

    from wavelet.integrations.accelerate import Waves

    accelerator, (model, loader) = Accelerator(cpu=True), classification(side)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=5e-5), loader)
    function = (lambda model, batch: model(**batch).loss) if passes_loss else None
    with Waves(accelerator, model, optimizer, loss=function) if side.in_waves else nullcontext() as waves:
        side.wait()
        for batch in loader:
            if waves and passes_loss:
                loss = waves.backward(batch)
            else:
                accelerator.backward(loss := model(**batch).loss)
            accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            side.stepped(loss.item(), waves and waves.engine)


CASES: dict[str, tuple[str, Callable[[TrainerSide], None], int]] = {
    "sft-defaults": ("SFTTrainer with LoRA in bf16, SmolLM2-135M", sft_as_it_comes, 1),
    "dpo-defaults": ("DPOTrainer with LoRA in bf16, SmolLM2-135M", dpo_as_it_comes, 1),
    "trainer": ("Trainer, MiniLM", trainer, 3),
    "contrastive": ("sentence-transformers, MiniLM", contrastive, 1),
    "speech": ("Trainer, Wav2Vec2", speech, 1),
    "lightning": ("Lightning, MiniLM", lightning, 3),
    "accelerate": ("Accelerate, MiniLM", partial(accelerate, passes_loss=False), 2),
    "accelerate-loss": ("Accelerate with loss=, MiniLM", partial(accelerate, passes_loss=True), 2),
    "seq2seq": ("Seq2SeqTrainer, T5-small", seq2seq, 1),
    "sft-lora": ("SFTTrainer with LoRA, SmolLM2-135M", partial(sft, packing=False), 1),
    "sft-two-ranks": ("SFTTrainer with LoRA on two ranks", partial(sft, packing=False), 1),
    "sft-packing": ("SFTTrainer with packing, DistilGPT-2", partial(sft, packing=True), 1),
    "sft-packing-long": ("SFTTrainer with LoRA, packed to 2,048 tokens", long_sft, 1),
    "dpo": ("DPOTrainer, DistilGPT-2", dpo, 1),
    "reward": ("RewardTrainer, MiniLM", reward, 1),
    "grpo": ("GRPOTrainer's update, SmolLM2-135M", grpo, 1),
    "qlora": ("Trainer with QLoRA, SmolLM2-135M", qlora, 1),
    "cross-encoder": ("CrossEncoderTrainer, MiniLM", cross_encoder, 1),
}
"""The title, the training function and the steps per round of each case."""
