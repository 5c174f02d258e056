"""Reads Banking77, and turns its texts into tokens or into vectors."""

import csv
from functools import cache
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn

MINILM = "sentence-transformers/all-MiniLM-L6-v2"


class Texts(NamedTuple):
    """The tokens of each text, the index of its intent, and the names of all intents."""

    tokens: list[Tensor]
    labels: Tensor
    intents: list[str]


class Vectors(NamedTuple):
    """One vector and one label for each text."""

    features: Tensor
    labels: Tensor

    def select(self, rows: Tensor | slice) -> Vectors:
        return Vectors(self.features[rows], self.labels[rows])


class Dataset(NamedTuple):
    """The training and the test texts as vectors, and the names of their classes."""

    train: Vectors
    test: Vectors
    classes: list[str]


def read_texts(folder: Path, split: str) -> Texts:
    """Return the texts of ``split``, which is "train" or "test"."""
    from transformers import AutoTokenizer

    with (folder / f"banking77-{split}.csv").open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    intents = sorted({row["category"] for row in rows})
    tokens = AutoTokenizer.from_pretrained(MINILM)([row["text"] for row in rows])["input_ids"]
    labels = torch.tensor([intents.index(row["category"]) for row in rows])
    return Texts([torch.tensor(text) for text in tokens], labels, intents)


@cache
def read_vectors(folder: Path) -> Dataset:
    """Represent each text by the normalized mean of MiniLM's embeddings of its tokens.

    A linear classifier on these costs so little that four ranks can share two cores. A text's vector depends on no
    other text, which the private run requires.
    """
    from transformers import AutoModel

    table = AutoModel.from_pretrained(MINILM).get_input_embeddings().weight.detach()
    splits = []
    for split in ("train", "test"):
        texts = read_texts(folder, split)
        means = torch.stack([table[tokens[1:-1]].mean(0) for tokens in texts.tokens])  # without [CLS] and [SEP]
        splits.append(Vectors(nn.functional.layer_norm(means, means.shape[1:]), texts.labels))
    return Dataset(*splits, texts.intents)
