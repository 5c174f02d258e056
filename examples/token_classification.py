"""A job file that labels each word of a text, as in named-entity recognition.

    DATA=ner.jsonl wavelet train examples/token_classification.py --model tagger.pt

Each line of DATA is like ``{"words": ["Mara", "sings"], "ner": ["B-PER", "O"]}``. MODEL names another encoder. The
classes are numbered in sorted order.
"""

import json
import os
from pathlib import Path

import torch
from torch.utils.data import DataLoader
from transformers import AutoModelForTokenClassification, AutoTokenizer

import wavelet

WORDS, TAGS = "words", "ner"  # the names of your columns
IGNORED = -100  # the label that the loss leaves out


def labels_of_tokens(word_indexes, classes):
    """Give a word's class to its first token. Its other tokens, special tokens and padding have none."""
    previous = [None, *word_indexes[:-1]]
    pairs = zip(word_indexes, previous, strict=True)
    return [IGNORED if word is None or word == before else classes[word] for word, before in pairs]


def job(batch_size=32):
    rows = [json.loads(line) for line in Path(os.environ["DATA"]).read_bytes().splitlines() if line.strip()]
    tags = sorted({tag for row in rows for tag in row[TAGS]})
    name = os.environ.get("MODEL", "sentence-transformers/all-MiniLM-L6-v2")
    tokenizer = AutoTokenizer.from_pretrained(name)
    model = AutoModelForTokenClassification.from_pretrained(name, num_labels=len(tags), dtype=torch.float32).train()

    def collate(rows):
        words = [row[WORDS] for row in rows]
        batch = tokenizer(words, is_split_into_words=True, padding=True, truncation=True, return_tensors="pt")
        classes = [[tags.index(tag) for tag in row[TAGS]] for row in rows]
        labels = [labels_of_tokens(batch.word_ids(index), classes[index]) for index in range(len(rows))]
        return {**batch, "labels": torch.tensor(labels)}

    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5)
    loader = DataLoader(rows, batch_size, shuffle=True, collate_fn=collate)
    return wavelet.Job(model, optimizer, lambda model, batch: model(**batch).loss, loader, clip_grad_norm=1.0)
