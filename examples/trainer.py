"""A small GPT-2 learns to count with transformers' Trainer. Only the import of Trainer differs from the usual script.

python examples/trainer.py --steps 100
"""

import argparse

import torch
from transformers import GPT2Config, GPT2LMHeadModel, TrainingArguments

from wavelet.integrations.transformers import WaveletTrainer as Trainer


def texts(count):
    """Return padded sequences of 8 to 24 numbers that go up by one, modulo 32."""
    rows = (torch.randint(0, 32, (count, 1)) + torch.arange(24)) % 32
    masks = torch.arange(24) < torch.randint(8, 25, (count, 1))
    return [
        {"input_ids": row * mask, "attention_mask": mask.long(), "labels": row.masked_fill(~mask, -100)}
        for row, mask in zip(rows, masks, strict=True)
    ]


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--output", default="trained")
    given = parser.parse_args()
    torch.manual_seed(0)
    size = {"vocab_size": 32, "n_positions": 24, "n_embd": 64, "n_layer": 2, "n_head": 4}
    model = GPT2LMHeadModel(GPT2Config(**size, bos_token_id=0, eos_token_id=0))
    arguments = TrainingArguments(
        given.output, max_steps=given.steps, per_device_train_batch_size=16, learning_rate=3e-3, logging_steps=20,
        report_to=[], save_strategy="no",
    )  # fmt: skip
    trainer = Trainer(model, arguments, train_dataset=texts(2000), eval_dataset=texts(64))
    trainer.train()  # prints a line that says how the batches run; a model as small as this one is not split
    print("loss:", round(trainer.evaluate()["eval_loss"], 3))
