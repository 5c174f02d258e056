"""LoRA at half a billion parameters. The model has the sizes of Qwen2.5-0.5B and random weights."""

from dataclasses import replace
from typing import Any

import torch
import transformers

from wavelet.jobs import FineTuning, Job, load
from wavelet.jobs.lora import with_lora

SIZES = {
    "hidden_size": 896,
    "intermediate_size": 4864,
    "num_hidden_layers": 24,
    "num_attention_heads": 14,
    "num_key_value_heads": 2,
    "vocab_size": 151936,
}
RANK, BATCH_SIZE, LEARNING_RATE = 16, 4, 1e-4
MAX_TOKENS = 160
"""With longer problems, the systems that take turns would not fit in 24 GiB together."""


def large_lora_job(data: str) -> Job:
    """Learn the answers of the shorter GSM8K problems, as the job ``completion`` tokenizes them."""
    completion = load("completion", seed=0, fine_tuning=FineTuning(data))
    problems: Any = completion.loader
    short: Any = [sample for sample in problems.dataset if len(sample.tokens) <= MAX_TOKENS]
    loader = torch.utils.data.DataLoader(short, BATCH_SIZE, collate_fn=problems.collate_fn)
    model = transformers.Qwen2ForCausalLM(transformers.Qwen2Config(**SIZES, tie_word_embeddings=True))
    model.name_or_path = "random"
    model = with_lora(model, RANK, "CAUSAL_LM", targets=["all-linear"])
    optimizer = torch.optim.AdamW([weight for weight in model.parameters() if weight.requires_grad], LEARNING_RATE)
    return replace(completion, model=model, optimizer=optimizer, loader=loader, samples_per_batch=BATCH_SIZE)
