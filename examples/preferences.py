"""A job file for direct preference optimization (DPO), which teaches a model to prefer one answer to another.

    DATA=preferences.jsonl wavelet train examples/preferences.py --model preferring.pt

Each line of DATA is like ``{"prompt": "Name a tree.", "chosen": "An oak.", "rejected": "A cod."}``. MODEL names another
chat model. TRL's DPOTrainer, which works with Wavelet too, reads more forms and has more losses.
"""

import json
import os
from pathlib import Path

import torch
import torch.nn.functional as F
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

import wavelet

BETA = 0.1  # the higher, the closer the model stays to the one that it starts as
IGNORED = -100  # the label that the loss leaves out


def encode(tokenizer, prompt, answer):
    """Return the model's inputs for one answer, with labels on the answer's tokens."""
    chat = [{"role": "user", "content": prompt}, {"role": "assistant", "content": answer}]
    before = tokenizer.apply_chat_template(chat[:1], add_generation_prompt=True, return_dict=True)["input_ids"]
    tokens = torch.tensor(tokenizer.apply_chat_template(chat, return_dict=True)["input_ids"])
    labels = tokens.masked_fill(torch.arange(len(tokens)) < len(before), IGNORED)
    return {"input_ids": tokens, "attention_mask": torch.ones_like(tokens), "labels": labels}


def pad(answers):
    fills = {"input_ids": 0, "attention_mask": 0, "labels": IGNORED}
    return {
        name: pad_sequence([answer[name] for answer in answers], batch_first=True, padding_value=fill)
        for name, fill in fills.items()
    }


def log_probability(model, answers):
    logits = model(answers["input_ids"], attention_mask=answers["attention_mask"], use_cache=False).logits
    targets = F.pad(answers["labels"][:, 1:], (0, 1), value=IGNORED)
    return -F.cross_entropy(logits.flatten(0, 1), targets.flatten(), reduction="none").view_as(targets).sum(1)


def margin(model, batch):
    return log_probability(model, batch["chosen"]) - log_probability(model, batch["rejected"])


def loss(model, batch):
    return -F.logsigmoid(BETA * (margin(model, batch) - batch["reference"])).mean()


def collate(pairs):
    sides = {side: pad([pair[side] for pair in pairs]) for side in ("chosen", "rejected")}
    return {**sides, "reference": torch.tensor([pair["reference"] for pair in pairs])}


def job(batch_size=4):
    rows = [json.loads(line) for line in Path(os.environ["DATA"]).read_bytes().splitlines() if line.strip()]
    name = os.environ.get("MODEL", "HuggingFaceTB/SmolLM2-135M-Instruct")
    tokenizer = AutoTokenizer.from_pretrained(name)
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).eval()  # DPO trains without dropout

    pairs = [{side: encode(tokenizer, row["prompt"], row[side]) for side in ("chosen", "rejected")} for row in rows]
    with torch.no_grad():  # the reference is the untrained model, so its margins replace a second copy of it
        for pair in pairs:
            pair["reference"] = margin(model, {side: pad([answer]) for side, answer in pair.items()}).item()

    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-6)
    loader = DataLoader(pairs, batch_size, shuffle=True, collate_fn=collate)
    return wavelet.Job(model, optimizer, loss, loader, clip_grad_norm=1.0)
