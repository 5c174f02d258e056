"""Composing a program from a seed: a network of random stages, its loss, and batches whose sizes change."""

import random
from dataclasses import dataclass
from typing import NamedTuple

import torch

from . import losses, stages, uses

NUM_ALIKE = 2
"""The batches of the first updates are alike, and all that changes comes later."""
_WRITING = {*uses.WRITES, "dropout in place", "SiLU in place", "ReLU in place"}
_WRITABLE = {*stages.CONVOLUTIONS, *stages.NORMS, "stem"}
"""No backward needs the results of these."""
_BETWEEN_BLOCKS = "annotated images", "tokens", "contiguous"
"""Real networks have these far more often than the other uses, at the start of a head or of another kind of block."""


class Size(NamedTuple):
    images: int
    annotated: int
    height: int
    width: int

    def __repr__(self):
        return f"{self.images} ({self.annotated} annotated) x {self.height} x {self.width}"


@dataclass
class Program:
    seed: int
    network: list
    objective: str
    returns: str | None
    metric: str | None
    channels_last: str | None
    accumulate: int
    sizes: list
    threads: int

    @classmethod
    def of(cls, seed):
        draw = random.Random(seed)
        returns = draw.choice(list(losses.RETURNS)) if draw.random() < 0.5 else None
        accumulate = draw.choice([*[1] * 7, 2])
        return cls(
            seed,
            _network(draw),
            objective=draw.choice(list(losses.OBJECTIVES)),
            returns=returns,
            metric=draw.choice([None, *losses.ImageMetric.WAYS]) if returns else None,
            channels_last=draw.choice([*[None] * 5, "inputs", "inputs", "weights"]),
            accumulate=accumulate,
            sizes=_sizes(draw, accumulate),
            threads=draw.choice([1, 1, 1, 2]),  # two allow a second wave, and take a third longer
        )

    def has_any(self, names):
        return any(name in names for name in _names_in(self.network))

    def late_large_steps(self):
        """Return the later steps whose batches are large enough for the kernels."""
        late = range(NUM_ALIKE * self.accumulate, len(self.sizes))
        return [step for step in late if self.sizes[step].images >= _MANY_IMAGES[0]]

    def batch_at(self, step, generator, dtype):
        size = self.sizes[step]
        images = torch.randn(size.images, size.height, size.width, 3, generator=generator).to(dtype).permute(0, 3, 1, 2)
        is_late = step >= NUM_ALIKE * self.accumulate
        return {
            "images": images if self.channels_last == "inputs" else images.contiguous(),
            "classes": torch.randint(3, (size.images,), generator=generator),
            "is_annotated": torch.arange(size.images) < size.annotated,
            "num_dropped": torch.full((size.images,), 3 if is_late else 0),
        }


_MANY_IMAGES = range(5, 8)
_SIDES = range(9, 14)
"""After two halvings a map still has nine pixels, with which a normalization does not amplify rounding much."""


def _sizes(draw, accumulate):
    def size(images, annotated):
        return Size(images, annotated, draw.choice(_SIDES), draw.choice(_SIDES))

    first = Size(6, 4, 12, 12)
    changed = [size(1, 1), size(draw.randint(2, 4), draw.randint(1, 2)), size(draw.choice(_MANY_IMAGES), 1)]
    changed = draw.sample(changed, 2 if accumulate == 1 else 3)  # with the last batch, they fill whole updates
    return [*[first] * NUM_ALIKE * accumulate, *changed, size(draw.choice(_MANY_IMAGES), 4)]


def _network(draw):
    """Draw ordinary layers, put uses between them, and wrap some runs of both."""
    network = _layers(draw)
    # A few families in each program, so that their members often meet each other.
    families = draw.sample(uses.FAMILIES, 3)
    for _ in range(draw.randint(1, 4)):
        use = draw.choice(list(draw.choice(families)))
        network.insert(draw.randint(1, len(network)), use)
    if "BatchNorm" not in network and any(stage in uses.DROPOUTS for stage in network):
        network.insert(1, "BatchNorm")
    for wrappers, probability in ((["residual"], 0.4), (stages.CHECKPOINTS, 0.4), (stages.OBSERVERS, 0.4)):
        if draw.random() < probability:
            start = draw.randrange(1, len(network))
            end = start + draw.randint(1, 7)
            network[start:end] = [(draw.choice(list(wrappers)), *network[start:end])]
    if draw.random() < 0.3:
        start = draw.choice([0, 0, draw.randrange(len(network))])
        end = draw.randint(start + 1, len(network))
        network[start:end] = [(draw.choice(list(stages.FREEZINGS)), *network[start:end])]
    return _with_legal_writes([*network, "head"])


def _layers(draw):
    activations = stages.KINKED_ACTIVATIONS if draw.random() < 0.25 else stages.SMOOTH_ACTIVATIONS
    dropout = draw.choice(["dropout in place", *uses.DROPOUTS]) if draw.random() < 0.3 else None
    layers = ["stem"]
    for block in range(draw.randint(2, 3)):
        if block and draw.random() < 0.7:
            layers.append(draw.choice(["stride 2", *stages.HALVINGS]))
        if block:
            layers += [use for use in _BETWEEN_BLOCKS if draw.random() < 0.2]
        layers.append(draw.choice(["BatchNorm", "BatchNorm", "GroupNorm", *stages.NORMS]))
        layers.append(draw.choice(list(activations)))
        if dropout:
            layers.append(dropout)
        layers.append(draw.choice(list(stages.CONVOLUTIONS)) if block else "3x3")
    return layers


def _with_legal_writes(network):
    """Clone what a stage writes to, if a backward may need it."""
    legal = []
    for previous, stage in zip([None, *network], network, strict=False):
        if stage in _WRITING and previous not in _WRITABLE:
            legal.append("clone")
        legal.append(tuple(_with_legal_writes(stage)) if isinstance(stage, tuple) else stage)
    return legal


def _names_in(network):
    for stage in network:
        yield from _names_in(stage) if isinstance(stage, tuple) else [stage]
