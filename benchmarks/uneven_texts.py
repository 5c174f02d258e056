"""Texts of uneven lengths: in random order, and balanced, on one rank or several.

torchrun --nproc-per-node 1 benchmarks/uneven_texts.py
torchrun --nproc-per-node 2 benchmarks/uneven_texts.py

A small transformer reads docstrings of Python's standard library, padded to the longest of their batch. The ranks share
the cores. All systems go through the same texts, in turn, round by round.
"""

from __future__ import annotations

import argparse
import ast
import os
import sysconfig
import time
import warnings
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from pathlib import Path
from statistics import median

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, DistributedSampler

import wavelet
from wavelet.report.progress import Bar
from wavelet.text.tables import Table, as_text, significant

BATCH, SMALL, WIDTH, LONGEST, PADDING = 16, 4, 128, 1024, 0
POOL = 25
"""Batches whose texts are sorted together, where like lengths share a batch."""

Training = Callable[[Iterable[Tensor]], None]


def docstrings(count: int) -> list[Tensor]:
    """Of the standard library, drawn at random: characters as numbers."""
    found = set()
    for path in sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py")):
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, (ast.Module, ast.ClassDef, ast.FunctionDef)):
                found.add((ast.get_docstring(node) or "").encode("ascii", "replace")[:LONGEST])
    texts = sorted(text for text in found if len(text) > 1)
    chosen = torch.randperm(len(texts), generator=torch.Generator().manual_seed(0))[:count]
    return [torch.tensor(list(texts[number])) for number in chosen.tolist()]


class Reader(nn.Module):
    """Characters ``(batch, length)`` → logits of the next ones ``(batch, length, 128)``."""

    def __init__(self) -> None:
        super().__init__()
        self.characters, self.places = nn.Embedding(128, WIDTH), nn.Embedding(LONGEST, WIDTH)
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True)
        self.layers = nn.TransformerEncoder(layer, 2)
        self.head = nn.Linear(WIDTH, 128)

    def forward(self, texts: Tensor) -> Tensor:
        """Each character sees those before it."""
        length = texts.shape[1]
        mask = nn.Transformer.generate_square_subsequent_mask(length)
        inner = self.characters(texts) + self.places(torch.arange(length))
        logits: Tensor = self.head(self.layers(inner, mask, is_causal=True))
        return logits


def loss(model: nn.Module, texts: Tensor) -> dict[str, Tensor]:
    """The mean over all characters that are no padding, and how many there are."""
    logits, targets = model(texts[:, :-1]), texts[:, 1:]
    entropy = cross_entropy(logits.flatten(0, 1), targets.flatten(), ignore_index=PADDING)
    return {"loss": entropy, "weight": (targets != PADDING).sum()}


def adam(model: nn.Module) -> torch.optim.Optimizer:
    """For all."""
    return torch.optim.Adam(model.parameters(), lr=1e-3)


def pytorch(accumulate: int) -> Training:
    """The plain loop, on several ranks with DDP."""
    model = Reader() if dist.get_world_size() == 1 else DistributedDataParallel(Reader())
    optimizer = adam(model)

    def train(batches: Iterable[Tensor]) -> None:
        for number, batch in enumerate(batches, 1):
            updates = number % accumulate == 0
            with nullcontext() if updates or isinstance(model, Reader) else model.no_sync():
                (loss(model, batch)["loss"] / accumulate).backward()
            if updates:
                optimizer.step()
                optimizer.zero_grad()

    return train


def waves(accumulate: int) -> Training:
    """With default settings."""
    model = Reader()
    engine = wavelet.Wavelet(model, adam(model), loss, update="predicted", accumulate=accumulate)

    def train(batches: Iterable[Tensor]) -> None:
        for batch in batches:
            engine.step(batch)
        engine.drain()

    return train


def alike(lengths: list[int]) -> list[list[int]]:
    """Batches of this rank with texts of like lengths, as ``group_by_length`` makes them: they are not random."""
    pools = torch.randperm(len(lengths), generator=torch.Generator().manual_seed(0)).split(POOL * BATCH)
    order = [each for pool in pools for each in sorted(pool.tolist(), key=lengths.__getitem__, reverse=True)]
    size = dist.get_world_size()
    batches = [order[start : start + size * BATCH] for start in range(0, len(order), size * BATCH)]
    return [batch[dist.get_rank() :: size] for batch in batches]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--texts", type=int, default=640, help="in a pass")
    parser.add_argument("--rounds", type=int, default=5)
    given = parser.parse_args()
    warnings.simplefilter("ignore")
    dist.init_process_group("gloo")
    own = sorted(os.sched_getaffinity(0))[dist.get_rank() :: dist.get_world_size()]
    os.sched_setaffinity(0, own)
    torch.set_num_threads(len(own))
    texts = docstrings(given.texts)
    lengths = [len(text) for text in texts]

    def loaded(**how: object) -> DataLoader[Tensor]:
        return DataLoader(texts, collate_fn=lambda some: pad_sequence(some, batch_first=True), **how)  # type: ignore[arg-type]

    few = wavelet.BalancedBatches(lengths, BATCH, padded=True)
    more = wavelet.BalancedBatches(lengths, BATCH // SMALL, accumulate=SMALL, padded=True)
    orders = {
        "random": loaded(batch_size=BATCH, sampler=DistributedSampler(texts)),  # type: ignore[arg-type]
        "balanced": loaded(batch_sampler=few),
        f"balanced, {SMALL} batches an update": loaded(batch_sampler=more),
        "like lengths": loaded(batch_sampler=alike(lengths)),
    }
    systems = {
        (name, order): make(SMALL if loader.batch_sampler is more else 1)
        for name, make in {"PyTorch": pytorch, "waves": waves}.items()
        for order, loader in orders.items()
    }
    seconds: dict[tuple[str, str], list[float]] = {pair: [] for pair in systems}
    with Bar("uneven texts", (1 + given.rounds) * len(seconds)) as bar:
        for number in range(1 + given.rounds):
            for place, (name, order) in enumerate(seconds, 1):
                dist.barrier()
                start = time.perf_counter()
                systems[name, order](orders[order])
                dist.barrier()
                if number:  # the first is a warm-up
                    seconds[name, order].append(time.perf_counter() - start)
                bar.update(number * len(seconds) + place, f"{name}, {order}")
    if dist.get_rank() == 0:
        print(as_text(table_of(seconds, lengths)))
    os._exit(0)


def table_of(seconds: dict[tuple[str, str], list[float]], lengths: list[int]) -> Table:
    """Texts a second, and how much that is over PyTorch in random order."""
    title = f"{len(lengths)} texts of {min(lengths)} to {max(lengths)} characters, {median(lengths):.0f} in the median"
    table = Table(title, ("", "order", "texts/s", "speed", "spread"), numbers=("texts/s", "speed", "spread"))
    for (name, order), runs in seconds.items():
        ratios = sorted(plain / own for plain, own in zip(seconds["PyTorch", "random"], runs, strict=True))
        spread = f"{ratios[0]:.2f}–{ratios[-1]:.2f}"
        table.row(name, order, significant(len(lengths) / median(runs), 3), f"{median(ratios):.2f}", spread)
    return table


if __name__ == "__main__":
    main()
