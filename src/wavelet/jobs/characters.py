"""The built-in jobs char-lstm and char-gpt: character-level language models of Python's standard library."""

import math
import sysconfig
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from wavelet.jobs.batches import RandomBatches, ordered_batches
from wavelet.jobs.job import Job, set_seeds

type TextBatch = tuple[Tensor, Tensor]
"""Input characters and their next-character targets: two int64 tensors of shape ``(batch, length)``."""

NUM_CHARACTERS = 96
"""The newline is 0, the printable ASCII characters follow from 1 (space); everything else becomes a space."""

_MAX_CHARACTERS = 4_000_000
_VALIDATION_SHARE = 0.1


class Text(NamedTuple):
    """A corpus of character ids in 1-D uint8 tensors. The validation part is the end of the corpus."""

    train: Tensor
    validation: Tensor

    def loader(self, length: int, batch_size: int) -> RandomBatches[TextBatch]:
        """Random windows of `length` characters of the training part."""
        windows = _windows(self.train, length)
        return RandomBatches(len(windows), batch_size, lambda numbers: _split(windows[numbers]))

    def validation_batches(self, length: int, batch_size: int, num_batches: int) -> list[TextBatch]:
        """`num_batches` batches of windows, spread evenly over the validation part."""
        windows = _windows(self.validation, length)
        windows = windows[:: len(windows) // (num_batches * batch_size)]
        batches = ordered_batches(len(windows), batch_size, lambda numbers: _split(windows[numbers]))
        return batches[:num_batches]


def standard_library_text() -> Text:
    """The first 4 million characters of the standard library's top-level sources, sorted by file name.

    Raises:
        ValueError: This Python comes without its sources.
    """
    return _read(Path(sysconfig.get_paths()["stdlib"]))


def next_character_loss(model: nn.Module, batch: TextBatch) -> Tensor:
    """Cross-entropy of the next character in nats, mean over ``(batch, length)``; the model returns logits."""
    characters, following = batch
    logits: Tensor = model(characters)
    return F.cross_entropy(logits.flatten(0, 1), following.flatten())


@cache
def _read(folder: Path) -> Text:
    source = b"".join(path.read_bytes() for path in sorted(folder.glob("*.py")))[: 2 * _MAX_CHARACTERS]
    if len(source) < _MAX_CHARACTERS // 8:
        raise ValueError(f"There are hardly any Python sources in {folder}: use a Python that comes with its sources.")
    characters = source.replace(b"\r\n", b"\n").translate(_table())[:_MAX_CHARACTERS]
    text = torch.from_numpy(numpy.frombuffer(characters, dtype=numpy.uint8).copy())
    num_train = int(len(text) * (1 - _VALIDATION_SHARE))
    return Text(text[:num_train], text[num_train:])


def _table() -> bytes:
    numbers = {10: 0} | {code: code - 31 for code in range(32, 127)}
    return bytes(numbers.get(code, 1) for code in range(256))


def _windows(text: Tensor, length: int) -> Tensor:
    """Return a view of shape ``(windows, length + 1)``. Adjacent windows share one character, but no target."""
    return text.unfold(0, length + 1, length)


def _split(windows: Tensor) -> TextBatch:
    windows = windows.long()
    return windows[:, :-1].contiguous(), windows[:, 1:].contiguous()


_LSTM_LENGTH = 128


class CharLSTM(nn.Module):
    """Characters ``(batch, length)`` → logits of the next ones ``(batch, length, 96)``."""

    def __init__(self, width: int = 128, num_layers: int = 2) -> None:
        super().__init__()
        self.embedding = nn.Embedding(NUM_CHARACTERS, width)
        self.layers = nn.LSTM(width, width, num_layers, batch_first=True)
        self.head = nn.Linear(width, NUM_CHARACTERS)

    def forward(self, characters: Tensor) -> Tensor:
        hidden, _ = self.layers(self.embedding(characters))
        logits: Tensor = self.head(hidden)
        return logits


def char_lstm(*, seed: int = 0, batch_size: int = 16) -> Job:
    """Build the job char-lstm: windows of 128 characters, Adam, and gradients clipped at norm 1."""
    set_seeds(seed)
    text = standard_library_text()
    model = CharLSTM()
    return Job(
        model,
        torch.optim.Adam(model.parameters(), lr=4e-3),
        next_character_loss,
        text.loader(_LSTM_LENGTH, batch_size),
        validation=text.validation_batches(_LSTM_LENGTH, 32, num_batches=16),
        clip_grad_norm=1.0,
        seed=seed,
        name="char-lstm",
    )


_GPT_LENGTH = 64


class Attention(nn.Module):
    """Causal self-attention with several heads, ``(batch, length, width)`` → the same."""

    def __init__(self, width: int, num_heads: int, dropout: float) -> None:
        super().__init__()
        self.num_heads = num_heads
        self.dropout = dropout
        self.inputs = nn.Linear(width, 3 * width)
        self.output = nn.Linear(width, width)

    def forward(self, x: Tensor) -> Tensor:
        query, key, value = self.inputs(x).unflatten(-1, (3, self.num_heads, -1)).permute(2, 0, 3, 1, 4)
        dropout = self.dropout if self.training else 0.0
        heads = F.scaled_dot_product_attention(query, key, value, dropout_p=dropout, is_causal=True)
        mixed: Tensor = self.output(heads.transpose(1, 2).flatten(2))
        return mixed


class Block(nn.Module):
    """One pre-norm transformer layer, ``(batch, length, width)`` → the same."""

    def __init__(self, width: int, num_heads: int, dropout: float) -> None:
        super().__init__()
        self.attention = nn.Sequential(nn.LayerNorm(width), Attention(width, num_heads, dropout), nn.Dropout(dropout))
        self.feed_forward = nn.Sequential(
            nn.LayerNorm(width),
            nn.Linear(width, 4 * width),
            nn.GELU(),
            nn.Linear(4 * width, width),
            nn.Dropout(dropout),
        )

    def forward(self, x: Tensor) -> Tensor:
        attended: Tensor = x + self.attention(x)
        out: Tensor = attended + self.feed_forward(attended)
        return out


class CharGPT(nn.Module):
    """Characters ``(batch, length)`` → logits of the next ones ``(batch, length, 96)``."""

    def __init__(self, width: int = 128, num_layers: int = 6, num_heads: int = 4, dropout: float = 0.1) -> None:
        super().__init__()
        self.characters = nn.Embedding(NUM_CHARACTERS, width)
        self.positions = nn.Embedding(_GPT_LENGTH, width)
        self.dropout = nn.Dropout(dropout)
        self.blocks = nn.Sequential(*(Block(width, num_heads, dropout) for _ in range(num_layers)))
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, NUM_CHARACTERS)
        for name, parameter in self.named_parameters():
            if parameter.ndim == 2:
                into_residual = name.endswith(("output.weight", "feed_forward.3.weight"))
                nn.init.normal_(parameter, std=0.02 / math.sqrt(2 * num_layers) if into_residual else 0.02)
            elif name.endswith("bias"):
                nn.init.zeros_(parameter)

    def forward(self, characters: Tensor) -> Tensor:
        positions = self.positions.weight[: characters.shape[1]]
        x = self.dropout(self.characters(characters) + positions)
        logits: Tensor = self.head(self.norm(self.blocks(x)))
        return logits


def char_gpt(*, seed: int = 0, batch_size: int = 8) -> Job:
    """Build the job char-gpt: windows of 64 characters, dropout 0.1, and AdamW that decays only matrices."""
    set_seeds(seed)
    text = standard_library_text()
    model = CharGPT()
    matrices = [parameter for parameter in model.parameters() if parameter.ndim == 2]
    vectors = [parameter for parameter in model.parameters() if parameter.ndim != 2]
    groups = [{"params": matrices, "weight_decay": 0.1}, {"params": vectors, "weight_decay": 0.0}]
    return Job(
        model,
        torch.optim.AdamW(groups, lr=6e-4, betas=(0.9, 0.95)),
        next_character_loss,
        text.loader(_GPT_LENGTH, batch_size),
        validation=text.validation_batches(_GPT_LENGTH, 32, num_batches=8),
        seed=seed,
        name="char-gpt",
    )
