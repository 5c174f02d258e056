"""Batches whose kind drifts: from some step on they have another size, width, padding or common prefix."""

from dataclasses import dataclass, replace

import torch

from .models import CLASSES, QUERIES, WIDTH, WORDS


@dataclass(frozen=True)
class Shape:
    size: int
    longest: int
    padding: str
    prefix: int = 0
    width: int | None = None  # of all its texts, where that is to coincide with another size


def first_shape(draw, is_even):
    """Texts of even lengths have so little padding that 16 bits hide a dependence on it."""
    if is_even:
        return Shape(draw.randint(5, 12), 50, "even")
    padding = draw.choices(["right", "left", "fixed", "none"], [5, 2, 2, 1])[0]
    return Shape(draw.randint(5, 12), draw.randint(8, 14), padding)


DRIFTS = {
    "one sample": lambda shape: replace(shape, size=1),
    "fewer samples": lambda shape: replace(shape, size=3),
    "more samples": lambda shape: replace(shape, size=shape.size + 7),
    "wider": lambda shape: replace(shape, longest=min(2 * shape.longest, 60)),
    "other side": lambda shape: replace(shape, padding="right" if shape.padding == "left" else "left"),
    "no padding": lambda shape: replace(shape, padding="none"),
    "prefixes": lambda shape: replace(shape, prefix=3),
    "uneven": lambda shape: replace(shape, padding="right" if shape.padding == "even" else shape.padding),
}
ODDITIES = {
    **DRIFTS,
    **{f"as wide as the queries {number}": lambda shape: replace(shape, width=QUERIES) for number in range(6)},
    "as wide as the features": lambda shape: replace(shape, width=WIDTH),
    "as wide as it is tall": lambda shape: replace(shape, width=max(4, shape.size)),
    "equally wide texts": lambda shape: replace(shape, width=shape.longest),
}
"""What a single batch may be."""


def batch_of(shape, kinds, generator, dtype):
    batch = {"classes": torch.randint(CLASSES, (shape.size,), generator=generator)}
    for name, kind in zip(("first", "second"), kinds, strict=False):
        if kind == "text":
            batch[name] = _texts(shape, generator)
        else:
            side = min(shape.longest, 28) // 2
            batch[name] = torch.randn(shape.size, 2, side, side, generator=generator, dtype=dtype)
    return batch


def _texts(shape, generator):
    longest = shape.width or shape.longest
    shortest = {"none": longest, "even": longest - 1}.get(shape.padding, 4)
    lengths = torch.randint(shortest, longest + 1, (shape.size, 1), generator=generator)
    if shape.width:
        lengths[0] = shape.width
    mask = torch.arange(shape.width or int(lengths.max()) + 3 * (shape.padding == "fixed")) < lengths
    ids = torch.randint(1, WORDS, mask.shape, generator=generator)
    ids[:, : shape.prefix] = ids[0, : shape.prefix].clone()
    ids = ids * mask
    labels = ids.masked_fill(~mask, -100)
    labels[:, :2] = -100
    fields = {"input_ids": ids, "attention_mask": mask.long(), "labels": labels}
    return {name: field.flip(1) for name, field in fields.items()} if shape.padding == "left" else fields
