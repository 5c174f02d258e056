"""A job file that trains on chats with tool calls. The loss covers the assistant's messages and its calls.

    DATA=chats.jsonl wavelet train examples/tool_calls.py --model caller.pt

Each line of DATA has ``messages`` in OpenAI's form, with ``tool_calls``, and may have the schemas of the ``tools``.
ShareGPT's ``function_call`` and ``observation`` must be converted to that form. MODEL names another model, whose chat
template must write tool calls.
"""

import json
import os
from pathlib import Path

import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

import wavelet

IGNORED = -100  # the label that the loss leaves out


def encode(tokenizer, messages, tools):
    """Return the model's inputs for one chat, with labels on the assistant's tokens."""

    def tokens_of(messages, **options):
        return tokenizer.apply_chat_template(messages, tools=tools, return_dict=True, **options)["input_ids"]

    messages = [{**message, "content": message.get("content") or ""} for message in messages]
    tokens = tokens_of(messages)
    labels = [IGNORED] * len(tokens)
    for index, message in enumerate(messages):
        if message["role"] != "assistant":
            continue
        start, through = len(tokens_of(messages[:index], add_generation_prompt=True)), tokens_of(messages[: index + 1])
        if tokens[: len(through)] != through:
            raise ValueError("This chat template rewrites earlier turns: use another MODEL.")
        without_calls = [*messages[:index], {"role": "assistant", "content": message["content"]}]
        if message.get("tool_calls") and through == tokens_of(without_calls):
            raise ValueError("This chat template leaves out tool calls: use another MODEL.")
        labels[start : len(through)] = through[start:]
    return {"input_ids": tokens, "attention_mask": [1] * len(tokens), "labels": labels}


def collate(chats):
    fills = {"input_ids": 0, "attention_mask": 0, "labels": IGNORED}
    return {
        name: pad_sequence([torch.tensor(chat[name]) for chat in chats], batch_first=True, padding_value=fill)
        for name, fill in fills.items()
    }


def loss(model, batch):
    return model(**batch, use_cache=False).loss


def job(batch_size=4):
    rows = [json.loads(line) for line in Path(os.environ["DATA"]).read_bytes().splitlines() if line.strip()]
    name = os.environ.get("MODEL", "Qwen/Qwen2.5-0.5B-Instruct")
    tokenizer = AutoTokenizer.from_pretrained(name)
    chats = [encode(tokenizer, row["messages"], row.get("tools")) for row in rows]
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-5)
    loader = DataLoader(chats, batch_size, shuffle=True, collate_fn=collate)
    return wavelet.Job(model, optimizer, loss, loader, clip_grad_norm=1.0)
