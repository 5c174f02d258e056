"""Fine-tuning jobs that need no download. The models have their published shapes and random weights.

`lengths.json` has the lengths in tokens of prompts and whole texts from Banking77 (PolyAI, CC BY 4.0) and GSM8K
(OpenAI, MIT). Each batch is padded to its longest text.
"""

import json
import random
from pathlib import Path
from typing import NamedTuple

import torch
import transformers
from torch import Tensor, nn

LENGTHS = json.loads(Path(__file__).with_name("lengths.json").read_text(encoding="utf-8"))
NUM_CLASSES = 77
_LLAMA_SIZES = "hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads", "num_key_value_heads"
_LLAMAS = {"135m": (576, 1536, 30, 9, 3), "1b": (2048, 8192, 16, 32, 8), "8b": (4096, 14336, 32, 32, 8)}


class GpuJob(NamedTuple):
    model: str
    data: str
    batch_size: int


JOBS = {
    "bert-short": GpuJob("bert", "banking77", 32),
    "bert-long": GpuJob("bert", "gsm8k", 64),
    "lora-135m": GpuJob("135m", "gsm8k", 8),
    "lora-1b": GpuJob("1b", "gsm8k", 16),
    "lora-8b": GpuJob("8b", "gsm8k", 8),
    "resnet-50": GpuJob("resnet", "images", 32),
}


def model_of(job: GpuJob, dropout: float = 0.1) -> nn.Module:
    """Return BERT or ResNet-50 in float32, or a Llama in bf16 with float32 adapters on all its linear layers."""
    torch.manual_seed(0)
    with torch.device("cuda"):
        if job.model == "resnet":
            model = transformers.ResNetForImageClassification(transformers.ResNetConfig(num_labels=NUM_CLASSES))
            return model.to(memory_format=torch.channels_last).train()
        if job.model == "bert":
            rates = {"hidden_dropout_prob": dropout, "attention_probs_dropout_prob": dropout}
            config = transformers.BertConfig(num_labels=NUM_CLASSES, **rates)
            return transformers.BertForSequenceClassification(config).train()
        return _llama_with_lora(job.model).train()


def _llama_with_lora(size: str) -> nn.Module:
    import peft

    sizes = dict(zip(_LLAMA_SIZES, _LLAMAS[size], strict=True), vocab_size=49152 if size == "135m" else 128256)
    config = transformers.LlamaConfig(**sizes, use_cache=False, tie_word_embeddings=size != "8b")
    model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    model = peft.get_peft_model(model, peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"))
    for name, weight in model.named_parameters():
        if "lora_B" in name:  # with zeros, half of the adapters would have no gradient
            nn.init.normal_(weight, std=0.002)
    return model


def batches_of(job: GpuJob, count: int, multiple: int = 1) -> list[dict[str, Tensor]]:
    """Return batches on the host, whose width is rounded up to a ``multiple``."""
    chooser, generator = random.Random(0), torch.Generator().manual_seed(0)
    batches = []
    if job.data == "images":
        images = torch.randn(job.batch_size, 3, 224, 224, generator=generator)
        images = images.contiguous(memory_format=torch.channels_last).pin_memory()
        labels = torch.randint(NUM_CLASSES, (count, job.batch_size), generator=generator)
        return [{"pixel_values": images, "labels": row} for row in labels]
    for _ in range(count):
        prompts, totals = torch.tensor(chooser.sample(LENGTHS[job.data], job.batch_size)).T
        positions = torch.arange(-(-int(totals.max()) // multiple) * multiple)
        mask = positions < totals[:, None]
        ids = torch.randint(5, 8000, mask.shape, generator=generator) * mask
        if job.model == "bert":
            labels = torch.randint(NUM_CLASSES, (job.batch_size,), generator=generator)
        else:
            labels = ids.masked_fill(~mask | (positions < prompts[:, None]), -100)
        batches.append({"input_ids": ids, "attention_mask": mask.long(), "labels": labels})
    return batches
