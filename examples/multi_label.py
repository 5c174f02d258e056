"""A job file that gives each text any number of classes.

    DATA=topics.jsonl wavelet train examples/multi_label.py --model topics.pt

Each line of DATA is like ``{"text": "It leaks and rusts.", "labels": ["leak", "rust"]}``; change ``read`` for a table.
MODEL names another encoder. The classes are numbered in sorted order.
"""

import json
import os
from pathlib import Path

import torch
from torch.utils.data import DataLoader
from transformers import AutoModelForSequenceClassification, AutoTokenizer

import wavelet


def read(path):
    """Return each example as its text and the list of its classes."""
    rows = [json.loads(line) for line in path.read_bytes().splitlines() if line.strip()]
    return [(row["text"], row["labels"]) for row in rows]


def job(batch_size=32):
    examples = read(Path(os.environ["DATA"]))
    classes = sorted({label for _, labels in examples for label in labels})
    name = os.environ.get("MODEL", "sentence-transformers/all-MiniLM-L6-v2")
    tokenizer = AutoTokenizer.from_pretrained(name)
    model = AutoModelForSequenceClassification.from_pretrained(
        name, num_labels=len(classes), problem_type="multi_label_classification", dtype=torch.float32
    ).train()

    def collate(examples):
        batch = tokenizer([text for text, _ in examples], padding=True, truncation=True, return_tensors="pt")
        targets = [[float(label in labels) for label in classes] for _, labels in examples]
        return {**batch, "labels": torch.tensor(targets)}

    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5)
    loader = DataLoader(examples, batch_size, shuffle=True, collate_fn=collate)
    return wavelet.Job(model, optimizer, lambda model, batch: model(**batch).loss, loader, clip_grad_norm=1.0)
