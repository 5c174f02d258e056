"""Compares the rule ``neighbour`` with accumulating two batches, over one epoch of Banking77."""

from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from papers.related.texts import MINILM, Texts, read_texts
from wavelet.jobs import Job
from wavelet.jobs.loops import PlainLoop, WavesLoop
from wavelet.tools.bench import scripts

NUM_LAYERS = 2
"""With two of MiniLM's six layers and frozen embeddings, an epoch takes about a minute on two cores."""
BATCH_SIZE, LEARNING_RATE = 16, 2e-4
"""Two batches together have 32 texts, with which this rate trains MiniLM to about 80% in one epoch."""
SORTED_BATCHES = 32
"""The texts of so many batches are sorted by length together, which leaves little padding."""
SEEDS = (0, 1, 2)
NUM_PARTS = 4
"""The training loss is reported for each quarter of the epoch."""
SYSTEMS = {
    "accumulate=2": lambda job: PlainLoop(job, accumulate=2),
    "neighbour": lambda job: WavesLoop(job, update="neighbour", waves=2),
}

Batch = dict[str, Tensor]


class MeanClassifier(nn.Module):
    """The first layers of MiniLM, the mean over a text's tokens, and a linear layer.

    It has no dropout, so that two runs of one seed differ only in their update rule.
    """

    def __init__(self, num_classes: int) -> None:
        from transformers import AutoModel

        super().__init__()
        no_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
        self.encoder = AutoModel.from_pretrained(MINILM, add_pooling_layer=False, **no_dropout)
        del self.encoder.encoder.layer[NUM_LAYERS:]
        self.encoder.embeddings.requires_grad_(False)
        self.head = nn.Linear(self.encoder.config.hidden_size, num_classes)

    def forward(self, tokens: Tensor) -> Tensor:
        mask = tokens != self.encoder.config.pad_token_id
        hidden = self.encoder(tokens, attention_mask=mask).last_hidden_state
        return self.head((hidden * mask[..., None]).sum(1) / mask.sum(1, keepdim=True))


def text_loss(model: nn.Module, batch: Batch) -> Tensor:
    return nn.functional.cross_entropy(model(batch["tokens"]), batch["labels"])


def text_accuracy(model: nn.Module, batch: Batch) -> Tensor:
    return (model(batch["tokens"]).argmax(1) == batch["labels"]).float().mean()


def shuffled_batches(texts: Texts) -> list[Batch]:
    """Return all texts in batches of similar lengths, in a random order."""
    lengths = torch.tensor([len(tokens) for tokens in texts.tokens])
    groups = torch.randperm(len(lengths)).split(SORTED_BATCHES * BATCH_SIZE)
    batches = [
        {"tokens": pad_sequence([texts.tokens[row] for row in rows], batch_first=True), "labels": texts.labels[rows]}
        for group in groups
        for rows in group[lengths[group].argsort(stable=True)].split(BATCH_SIZE)
    ]
    return [batches[index] for index in torch.randperm(len(batches))]


def train_epoch(system: str, seed: int, train: Texts, test: Texts) -> dict[str, Any]:
    """Train one system. The seed determines the initial weights and the batches."""
    torch.manual_seed(seed)
    model = MeanClassifier(len(train.intents)).train()
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    job = Job(
        model,
        torch.optim.AdamW(trained, LEARNING_RATE, fused=True),
        text_loss,
        shuffled_batches(train),
        samples_per_batch=BATCH_SIZE,
        validation=shuffled_batches(test),
        metric=text_accuracy,
        clip_grad_norm=1.0,
    )
    with SYSTEMS[system](job) as loop:
        readers = [loop.step(batch) for batch in job.loader]
        loop.flush()
        losses = torch.tensor([read() for read in readers])
    parts = [part.mean().item() for part in losses.tensor_split(NUM_PARTS)]
    return {"seed": seed, "num_batches": len(losses), "training_losses": parts, **job.evaluate()._asdict()}


def measure(folder: Path) -> dict[str, Any]:
    """Train each system with each seed."""
    train, test = read_texts(folder, "train"), read_texts(folder, "test")
    runs: dict[str, list[dict[str, Any]]] = {system: [] for system in SYSTEMS}
    for seed in SEEDS:
        for system in SYSTEMS:
            runs[system].append(train_epoch(system, seed, train, test))
            print(f"seed {seed}, {system}: accuracy {runs[system][-1]['accuracy']:.2%}", flush=True)
    return {"runs": runs}


def report(result: dict[str, Any]) -> None:
    """Print the median and the range over the seeds, and the training loss as a mean over them."""
    rows = [
        [
            f"`{system}`",
            ", ".join(f"{fmean(part):.3f}" for part in zip(*(run["training_losses"] for run in runs), strict=True)),
            scripts.spread([run["loss"] for run in runs], ".3f"),
            scripts.spread([run["accuracy"] for run in runs], ".1%"),
        ]
        for system, runs in result["runs"].items()
    ]
    columns = "System", "Training loss by quarter", "Test loss", "Accuracy"
    scripts.print_markdown("One epoch of Banking77", columns, rows)
