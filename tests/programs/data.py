"""Batches whose kind drifts: from some step on they have another size, width, padding or common prefix."""

from dataclasses import dataclass, replace

import torch

from .models import CLASSES, WORDS


@dataclass(frozen=True)
class Shape:
    size: int
    longest: int
    padding: str
    prefix: int = 0


def first_shape(draw):
    padding = draw.choices(["right", "left", "fixed", "none"], [5, 2, 2, 1])[0]
    return Shape(draw.randint(5, 12), draw.randint(8, 14), padding)


DRIFTS = {
    "one sample": lambda shape: replace(shape, size=1),
    "fewer samples": lambda shape: replace(shape, size=3),
    "more samples": lambda shape: replace(shape, size=shape.size + 7),
    "wider": lambda shape: replace(shape, longest=2 * shape.longest),
    "other side": lambda shape: replace(shape, padding="right" if shape.padding == "left" else "left"),
    "no padding": lambda shape: replace(shape, padding="none"),
    "prefixes": lambda shape: replace(shape, prefix=3),
}


def batch_of(shape, kinds, generator, dtype):
    batch = {"classes": torch.randint(CLASSES, (shape.size,), generator=generator)}
    for name, kind in zip(("first", "second"), kinds, strict=False):
        if kind == "text":
            batch[name] = _texts(shape, generator)
        else:
            side = shape.longest // 2
            batch[name] = torch.randn(shape.size, 2, side, side, generator=generator, dtype=dtype)
    return batch


def _texts(shape, generator):
    shortest = shape.longest if shape.padding == "none" else 4
    lengths = torch.randint(shortest, shape.longest + 1, (shape.size, 1), generator=generator)
    mask = torch.arange(int(lengths.max()) + 3 * (shape.padding == "fixed")) < lengths
    ids = torch.randint(1, WORDS, mask.shape, generator=generator)
    ids[:, : shape.prefix] = ids[0, : shape.prefix].clone()
    ids = ids * mask
    labels = ids.masked_fill(~mask, -100)
    labels[:, :2] = -100
    fields = {"input_ids": ids, "attention_mask": mask.long(), "labels": labels}
    return {name: field.flip(1) for name, field in fields.items()} if shape.padding == "left" else fields
