"""A small transformer with random weights, whose blocks differ in size, so that a sharding plan has a choice."""

import torch
from torch import Tensor, nn
from torch.nn import functional as F

WIDTH, LENGTH, VOCABULARY = 256, 64, 256
SIZES = (1, 4, 2, 8, 1, 4)
"""The width of each block's perceptron, in multiples of `WIDTH`."""


class UnevenBlock(nn.Module):
    """Attention, and a perceptron that is wider in some blocks."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self.norm, self.attention = nn.LayerNorm(WIDTH), nn.MultiheadAttention(WIDTH, 4, batch_first=True)
        wide = WIDTH * size
        self.rest = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, wide), nn.GELU(), nn.Linear(wide, WIDTH))

    def forward(self, x: Tensor) -> Tensor:
        inner = self.norm(x)
        x = x + self.attention(inner, inner, inner, need_weights=False)[0]
        out: Tensor = x + self.rest(x)
        return out


def whole() -> nn.Sequential:
    """Return the unsharded model, which is the same on each rank."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(VOCABULARY, WIDTH), *map(UnevenBlock, SIZES), nn.Linear(WIDTH, VOCABULARY))


def loss(model: nn.Module, batch: Tensor) -> Tensor:
    """Return the cross-entropy of the next token."""
    return F.cross_entropy(model(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten())


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)


def draw(num_samples: int) -> Tensor:
    """Return a batch of random tokens."""
    return torch.randint(0, VOCABULARY, (num_samples, LENGTH + 1))
