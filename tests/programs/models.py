"""Tiny models. Each returns one vector of features for each sample, and the text models also one for each token."""

from collections import Counter

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from tests.support.torch_versions import unfused_attention

WORDS, WIDTH, CLASSES, CHANNELS, QUERIES = 19, 8, 4, 32, 7
NORMALIZATIONS = {
    "batch": lambda: nn.BatchNorm2d(CHANNELS),
    "frozen batch": lambda: nn.BatchNorm2d(CHANNELS).eval(),
    "instance": lambda: nn.InstanceNorm2d(CHANNELS, affine=True),
    "running instance": lambda: nn.InstanceNorm2d(CHANNELS, track_running_stats=True),
    "group": lambda: nn.GroupNorm(4, CHANNELS),
    "layer": lambda: nn.GroupNorm(1, CHANNELS),
    "local": lambda: nn.LocalResponseNorm(3),
    "none": nn.Identity,
}
POOLINGS = {
    "mean": lambda tokens, mask: (tokens * mask[..., None]).sum(1) / mask.sum(1, keepdim=True),
    "first": lambda tokens, mask: tokens[torch.arange(len(mask)), mask.argmax(1)],
    "last": lambda tokens, mask: tokens[torch.arange(len(mask)), mask.cumsum(1).argmax(1)],
    "maximum": lambda tokens, mask: tokens.masked_fill(mask[..., None] == 0, -1e4).amax(1),
    "unmasked": lambda tokens, mask: tokens.mean(1),
    "divided by the width": lambda tokens, mask: (tokens * mask[..., None]).mean(1),
}


class Block(nn.Module):
    def __init__(self, is_causal, has_heads):
        super().__init__()
        self.is_causal, self.has_heads = is_causal, has_heads
        self.norm, self.attention = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH)
        self.mlp = nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))

    def forward(self, tokens, mask):
        itself = torch.eye(mask.size(1), dtype=torch.bool)
        allowed = mask.bool()[:, None] | itself
        if self.is_causal:
            allowed = allowed.tril()
        projections = self.attention(self.norm(tokens)).chunk(3, -1)
        with unfused_attention():
            if self.has_heads:
                by_head = (projection.unflatten(-1, (2, -1)).transpose(1, 2) for projection in projections)
                attended = F.scaled_dot_product_attention(*by_head, allowed[:, None]).transpose(1, 2).flatten(2)
            else:
                attended = F.scaled_dot_product_attention(*projections, allowed)
        return tokens + self.mlp(attended)


class CrossAttention(nn.Module):
    def __init__(self):
        super().__init__()
        self.query, self.key, self.value, self.out = (nn.Linear(WIDTH, WIDTH) for _ in range(4))

    def forward(self, queries, tokens, mask):
        with unfused_attention():
            attended = F.scaled_dot_product_attention(
                self.query(queries), self.key(tokens), self.value(tokens), mask.bool()[:, None]
            )
        return self.out(attended)


class Resampler(nn.Module):
    """Learned queries read a text. None of them is padding, although a batch may have as many columns."""

    def __init__(self):
        super().__init__()
        self.queries, self.attention = nn.Parameter(3 * torch.randn(QUERIES, WIDTH)), CrossAttention()

    def forward(self, tokens, mask):
        latents = self.attention(self.queries.expand(len(tokens), -1, -1), tokens, mask)
        return (latents * torch.linspace(-1, 2, QUERIES, dtype=latents.dtype)[:, None]).sum(1)


class Usage(nn.Module):
    """A layer in a list that counts its samples, once a program has asked for that."""

    def __init__(self):
        super().__init__()
        self.is_counting, self.counts = False, Counter()

    def forward(self, scores):
        if self.is_counting:
            self.counts.update(samples=len(scores), batches=1)
        return scores


class SwappingLinear(nn.Linear):
    """Runs with other weights, once a program has given it a factor for them, and then puts its own back."""

    factor = None

    def forward(self, inputs):
        if self.factor is None:
            return super().forward(inputs)
        own = self.weight.data
        self.weight.data = self.factor * own
        outputs = super().forward(inputs)
        self.weight.data = own
        return outputs


class TextEncoder(nn.Module):
    def __init__(self, draw):
        super().__init__()
        is_causal, has_heads = draw.random() < 0.5, draw.random() < 0.7
        self.pooling = draw.choices(list(POOLINGS), [4, 3, 3, 1, 1, 2])[0]
        self.reentrant = draw.choices([None, False, True], [6, 1, 1])[0]
        self.words = nn.Embedding(WORDS, WIDTH, padding_idx=0)
        self.positions = nn.Embedding(64, WIDTH) if draw.random() < 0.5 else None
        self.window = nn.Conv1d(WIDTH, WIDTH, 3, padding=1) if draw.random() < 0.15 else None
        self.blocks = nn.ModuleList(Block(is_causal, has_heads) for _ in range(draw.randint(1, 2)))
        recurrent = draw.choices([None, nn.GRU, nn.LSTM], [10, 1, 1])[0]
        self.recurrent = recurrent and recurrent(WIDTH, WIDTH, batch_first=True)
        self.resampler = Resampler() if draw.random() < 0.25 else None

    def tokens(self, text):
        ids, mask = text["input_ids"], text["attention_mask"]
        tokens = self.words(ids)
        if self.positions is not None:
            tokens = tokens + self.positions((mask.cumsum(1) - 1).clamp(min=0))
        if self.window is not None:
            tokens = self.window((tokens * mask[..., None]).transpose(1, 2)).transpose(1, 2)
        if self.recurrent is not None:
            with torch.autocast("cpu", enabled=False):  # not every processor has an LSTM in 16 bits
                tokens, _ = self.recurrent(tokens.to(self.words.weight.dtype))
        for block in self.blocks:
            if self.reentrant is None or not tokens.requires_grad:
                tokens = block(tokens, mask)
            else:
                tokens = checkpoint(block, tokens, mask, use_reentrant=self.reentrant)
        return tokens

    def forward(self, text):
        return (self.resampler or POOLINGS[self.pooling])(self.tokens(text), text["attention_mask"])


class ImageEncoder(nn.Module):
    def __init__(self, draw):
        super().__init__()
        normalization = NORMALIZATIONS[draw.choice(list(NORMALIZATIONS))]
        self.flattens = draw.random() < 0.3
        self.first = nn.Sequential(nn.Conv2d(2, CHANNELS, 3, draw.randint(1, 2), 1), normalization(), nn.SiLU())
        groups = draw.choice([1, 4, CHANNELS])
        self.second = nn.Sequential(nn.Conv2d(CHANNELS, CHANNELS, 3, 1, 1, groups=groups), normalization(), nn.Tanh())
        self.projection = nn.Linear(CHANNELS * (4 if self.flattens else 1), WIDTH)

    def forward(self, images):
        maps = self.second(self.first(images))
        if self.flattens:
            return self.projection(F.adaptive_avg_pool2d(maps, 2).view(len(maps), -1))
        return self.projection(maps.mean((2, 3)))


class Network(nn.Module):
    """Two towers, which may be one module, and heads that a loss may use."""

    def __init__(self, draw, kinds):
        super().__init__()
        make = {"text": TextEncoder, "image": ImageEncoder}
        self.first = make[kinds[0]](draw)
        is_shared = len(kinds) == 1 or (kinds[0] == kinds[1] and draw.random() < 0.4)
        self.second = self.first if is_shared else make[kinds[1]](draw)
        self.head, self.vocabulary = SwappingLinear(WIDTH, CLASSES), SwappingLinear(WIDTH, WORDS)
        self.cross, self.after_head = CrossAttention(), nn.Sequential(Usage())
        self.register_buffer("bank", torch.randn(CLASSES, WIDTH))
        self.register_buffer("center", torch.zeros(WIDTH))
        if not is_shared and draw.random() < 0.5:
            self.second.requires_grad_(False)
        frozen = draw.choices([[], [next(self.first.children())], [self.first], [self.first, self.cross]], [6, 2, 1, 2])
        for part in frozen[0]:
            part.requires_grad_(False)
