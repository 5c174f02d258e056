"""Finding the padding of a batch, and trimming it. What is found here is a guess until the gradient check passes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet.microbatches.rows import Rows, fields_of, map_fields
from wavelet.microbatches.weighting import IGNORED


class Side(NamedTuple):
    """Tensors that are padded to one width along their second dimension, such as the inputs of an encoder.

    Args:
        fills: for each tensor's path, the value of its padding; None where that is not constant, as in positions.
        left: whether the padding comes first.
        min_width: the width below which nothing is trimmed, since a model may need a few columns.
    """

    fills: dict[str, float | None]
    left: bool
    min_width: int = 2

    def width(self, fields: Mapping[str, Tensor]) -> int | None:
        """Return the padded width, or None if the tensors do not have one in common."""
        widths = {fields[name].size(1) if name in fields and fields[name].dim() > 1 else None for name in self.fills}
        return widths.pop() if len(widths) == 1 else None

    def lengths(self, fields: Mapping[str, Tensor]) -> Tensor:
        """Return how many columns each row needs: all up to the last at which any tensor differs from its padding."""
        real = torch.stack([fields[name].cpu() != fill for name, fill in self.fills.items() if fill is not None]).any(0)
        # On the left one column of padding stays, since a language model predicts the first token from it.
        return (_lengths(real, self.left) + self.left).clamp(min=self.min_width).clamp(max=real.size(1))


def padding_ids_of(modules: Sequence[nn.Module]) -> list[int]:
    """Return the token ids that may mean padding in a model."""
    given = [each.padding_idx for each in modules if isinstance(each, nn.Embedding)]
    return sorted({0, *(each for each in given if each is not None)})


def find_sides(batch: Any, padding_ids: Sequence[int]) -> list[Side]:
    """Group the tensors by shape, and return the groups in which a mask, labels or token ids show padding."""
    groups: dict[torch.Size, dict[str, Tensor]] = {}
    for name, tensor in fields_of(batch).items():
        if tensor.dim() > 1 and tensor.size(1) > 2 and tensor.layout == torch.strided:
            groups.setdefault(tensor.shape[:2], {})[name] = tensor
    sides = [side for group in groups.values() if (side := _find_side(group, padding_ids))]
    return sorted(sides, key=lambda side: not any("mask" in name for name in side.fills))


def sample_lengths(rows: Rows, sides: Sequence[Side]) -> Tensor:
    """Return the length of each sample on each side, with shape (samples, sides); ones if there are no sides."""
    if not sides:
        return torch.ones(rows.size, 1, dtype=torch.long, device="cpu")
    if rows.is_aligned:
        return _row_lengths(rows.batch, sides)
    return torch.tensor([needed_widths(rows.select([index]), sides) for index in range(rows.size)], device="cpu")


def needed_widths(batch: Any, sides: Sequence[Side]) -> list[int]:
    """Return the width that a batch needs on each side."""
    fields = fields_of(batch)
    return [int(side.lengths(fields).max()) for side in sides]


def trim(batch: Any, sides: Sequence[Side], widths: Sequence[int]) -> tuple[Any, tuple[tuple[int, int], ...]]:
    """Return the batch with at most these widths, and for each side the columns removed on the left and the right."""
    fields, cuts, kept = fields_of(batch), [], dict[str, slice]()
    for side, width in zip(sides, widths, strict=True):
        removed = max(0, (side.width(fields) or 0) - width)
        cuts.append((removed, 0) if side.left else (0, removed))
        kept |= dict.fromkeys(side.fills, slice(removed, None) if side.left else slice(width))
    return map_fields(batch, lambda name, each: each[:, kept[name]].contiguous() if name in kept else each), tuple(cuts)


def with_padding(batch: Any) -> Any:
    """Return the batch with one token masked in each attention mask that has no padding; itself if there is none."""
    masks = {
        name: each.clone(memory_format=torch.contiguous_format)
        for name, each in fields_of(batch).items()
        if name.endswith("attention_mask") and each.dim() == 2 and len(each) and each.size(1) > 2 and each.all()
    }
    for each in masks.values():
        each[-1, -1] = 0
    return map_fields(batch, masks.get) if masks else batch


def _row_lengths(batch: Any, sides: Sequence[Side]) -> Tensor:
    fields = fields_of(batch)
    return torch.stack([side.lengths(fields) for side in sides], dim=1)


def _find_side(group: Mapping[str, Tensor], padding_ids: Sequence[int]) -> Side | None:
    flat = {name: each.cpu() for name, each in group.items() if each.dim() == 2}
    masks = {
        name: each for name, each in flat.items() if bool(((each == 0) | (each == 1)).all()) and "type" not in name
    }
    named = {name: each for name, each in masks.items() if "attention_mask" in name}
    candidates = [each != int("pad" in name) for name, each in (named or masks).items()]
    if not named:
        tokens = [each for name, each in flat.items() if name not in masks and not each.is_floating_point()]
        candidates += [each != fill for fill in (*padding_ids, IGNORED) for each in tokens]
    for real in candidates:
        for left in (False, True):
            lengths = _lengths(real, left)
            # Without a name that says so, a few zeros at the ends of rows are more likely data than padding.
            is_padding = bool(named) or (torch.equal(lengths, real.sum(1)) and bool(lengths.all()))
            if is_padding and int(lengths.min()) < real.size(1):
                padded = torch.arange(real.size(1), device="cpu") >= lengths[:, None]
                values = {
                    name: each[padded.flip(1) if left else padded].unique().tolist() for name, each in flat.items()
                }
                fills = {
                    name: each[0] if len(each) == 1 else IGNORED if IGNORED in each else None
                    for name, each in values.items()
                }
                return Side({name: fills.get(name) for name in group}, left)
    return None


def _lengths(real: Tensor, left: bool) -> Tensor:
    return ((real.flip(1) if left else real) * torch.arange(1, real.size(1) + 1, device="cpu")).amax(1)
