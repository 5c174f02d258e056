"""Finds the padding of a batch, and trims it.

1. Tensors that agree in their first two dimensions, (rows, width), are padded together. They form a `Side`.
2. A mask, labels or token ids among them show where the padding is, or else a vector of lengths beside them does. Each
   tensor's value there is its *fill*.
3. What is found here is a guess until the gradient check passes.
4. A column is removed only if every tensor of the side holds its fill there, which is verified for each batch.
5. Two texts may have one width by chance. Where the first is padded, the last token of the second is not a fill.

For example, ``input_ids = [[5, 6, 7, 0], [8, 9, 0, 0]]`` and ``labels = [[6, 7, -100, -100], [9, 2, -100, -100]]`` form
one side, padded on the right, with the fills 0 and -100. The rows have the lengths 3 and 2, so a microbatch of the
second row alone is trimmed to shape (1, 2).
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet.batch.rows import Rows, fields_of, map_fields
from wavelet.devices.host import derived, on_host

IGNORED = -100
"""The label that torch's losses ignore by default."""
MASKED = "masked"
"""The fill of token ids that are arbitrary where their own attention mask calls them padding."""
Fill = float | str | None

_MIN_WIDTH = 2
"""A language model needs one column to predict from and one to predict. No narrower tensor has anything to trim."""
_TELLING_POSITIONS, _TELLING_RUN = 8, 2
"""The fewest padded positions, in all and in one row, that prove a token to be padding. No text repeats a token so
often by chance. Some of the positions must be adjacent, since all texts may end alike."""


class Side(NamedTuple):
    """Tensors that are padded to one width along their second dimension, such as the inputs of an encoder.

    Checkpoints store the fields in this order.

    Args:
        fills: The padding value for each tensor's path. It is None for position ids, which count on or repeat, and
            `MASKED` for token ids that are arbitrary under their attention mask.
        left: Whether the padding comes first.
        min_width: The width below which nothing is trimmed, since a model may need a few columns.
        length_field: The path of the field with the rows' lengths, or an empty string if no such field shows the
            padding. With lengths, real values may equal the fill.
    """

    fills: dict[str, Fill]
    left: bool
    min_width: int = _MIN_WIDTH
    length_field: str = ""

    def width(self, fields: Mapping[str, Tensor]) -> int | None:
        """Return the padded width, or None if the tensors do not have one in common."""
        if self.length_field and self.length_field not in fields:
            return None
        widths = set()
        for name in self.fills:
            if name not in fields or fields[name].dim() < 2:
                return None
            widths.add(fields[name].size(1))
        return widths.pop() if len(widths) == 1 else None

    def lengths(self, fields: Mapping[str, Tensor]) -> Tensor:
        """Return how many columns each row needs: all up to the last at which any tensor differs from its padding."""
        real = self._real(fields)
        # On the left one column of padding stays, since a language model predicts the first token from it.
        extra_columns = 1 if self.left else 0
        lengths = _row_lengths(real, self.left) + extra_columns
        return lengths.clamp(min=self.min_width).clamp(max=real.size(1))

    def padding(self, fields: Mapping[str, Tensor]) -> Tensor:
        """Return where all tensors hold padding, with shape (rows, width)."""
        lengths = self._replace(min_width=0).lengths(fields)
        return _padding_mask(lengths, self.width(fields) or 0, self.left)

    def has_empty_row(self, fields: Mapping[str, Tensor]) -> bool:
        """Whether a row has no real token. Positions do not tell, since the first counts as real in every row."""
        fills: dict[str, Fill] = {name: fill for name, fill in self.fills.items() if fill is not None}
        return bool(fills) and not self._replace(fills=fills)._real(fields).any(1).all()

    def _real(self, fields: Mapping[str, Tensor]) -> Tensor:
        real = torch.stack([_is_real(fields[name], fill, self.left) for name, fill in self.fills.items()]).any(0)
        if self.length_field:
            real |= ~_padding_mask(on_host(fields[self.length_field]), real.size(1), self.left)
        return real


def padding_ids_of(modules: Sequence[nn.Module]) -> list[int]:
    """Return the token ids that may mean padding in a model."""
    padding_ids = {0}  # the usual one, even where no embedding declares it
    for module in modules:
        if isinstance(module, nn.Embedding) and module.padding_idx is not None:
            padding_ids.add(module.padding_idx)
    return sorted(padding_ids)


def find_sides(batch: Any, padding_ids: Sequence[int]) -> list[Side]:
    """Group the tensors by shape, and return the groups in which a mask, labels, ids or lengths show padding.

    The sides that have a tensor named like a mask come first.
    """
    groups: dict[torch.Size, dict[str, Tensor]] = {}
    fields = fields_of(batch)
    for name, tensor in fields.items():
        if _is_trimmable(tensor):
            groups.setdefault(tensor.shape[:2], {})[name] = tensor
    found = (
        _find_side(group, padding_ids) or _side_with_lengths(group, fields, padding_ids) for group in groups.values()
    )
    sides = list(filter(None, found))
    return sorted(sides, key=lambda side: not any("mask" in name for name in side.fills))


def sample_lengths(rows: Rows, sides: Sequence[Side]) -> Tensor:
    """Return the length of each sample on each side, with shape (samples, sides); ones if there are no sides."""
    if not sides:
        return torch.ones(rows.size, 1, dtype=torch.long, device="cpu")
    if rows.is_aligned:
        fields = fields_of(rows.batch)
        return torch.stack([side.lengths(fields) for side in sides], dim=1)
    # Only the user's function knows which rows belong to a sample.
    return torch.tensor([needed_widths(rows.select([index]), sides) for index in range(rows.size)], device="cpu")


def needed_widths(batch: Any, sides: Sequence[Side]) -> list[int]:
    """Return the width that a batch needs on each side."""
    fields = fields_of(batch)
    return [int(side.lengths(fields).max()) for side in sides]


def trim(batch: Any, sides: Sequence[Side], widths: Sequence[int]) -> tuple[Any, tuple[tuple[int, int], ...]]:
    """Return the batch with at most these widths, and for each side the columns removed on the left and the right."""
    fields = fields_of(batch)
    cuts = []
    kept_columns: dict[str, slice] = {}
    for side, width in zip(sides, widths, strict=True):
        num_removed = max(0, (side.width(fields) or 0) - width)
        if side.left:
            cuts.append((num_removed, 0))
            columns = slice(num_removed, None)
        else:
            cuts.append((0, num_removed))
            columns = slice(width)
        kept_columns |= dict.fromkeys(side.fills, columns)

    def trim_field(name: str, field: Tensor) -> Tensor:
        if name not in kept_columns:
            return field
        return derived(field, lambda tensor: tensor[:, kept_columns[name]].contiguous())

    return map_fields(batch, trim_field), tuple(cuts)


def with_padding(batch: Any) -> Any:
    """Return the batch with one token masked in each mask that has no padding, or unchanged without such a mask.

    A tensor counts as such a mask if it has ones for all tokens of another tensor, or False if it marks the padding.
    """
    fields = fields_of(batch)
    num_fields_by_shape = Counter(tensor.shape[:2] for tensor in fields.values())
    masks = {}
    for name, tensor in fields.items():
        if tensor.dim() != 2 or not _is_trimmable(tensor):
            continue
        is_inverted = tensor.dtype == torch.bool and not tensor.any()
        is_beside_tokens = "mask" in name or num_fields_by_shape[tensor.shape] > 1
        if is_beside_tokens and (is_inverted or (tensor == 1).all()):
            masks[name] = tensor.clone(memory_format=torch.contiguous_format)
            masks[name][-1, -1] = is_inverted
    return map_fields(batch, masks.get) if masks else batch


def _is_trimmable(tensor: Tensor) -> bool:
    """Whether a tensor is dense, not empty, and wide enough to lose a column."""
    if tensor.dim() < 2 or tensor.size(1) <= _MIN_WIDTH:
        return False
    return tensor.numel() > 0 and tensor.layout == torch.strided


def _find_side(group: Mapping[str, Tensor], padding_ids: Sequence[int]) -> Side | None:
    """Return how tensors of one shape (rows, width) are padded, by the first guess that shows padding; or None."""
    matrices = {name: on_host(tensor) for name, tensor in group.items() if tensor.dim() == 2}
    masks = {name: matrix for name, matrix in matrices.items() if may_be_mask(name, matrix)}
    attention_masks = {name: mask for name, mask in masks.items() if "attention_mask" in name}

    # Each guess says where the real tokens are.
    guesses = [mask != _hidden_value(name) for name, mask in (attention_masks or masks).items()]
    if not attention_masks:
        tokens = [matrix for name, matrix in matrices.items() if name not in masks and not matrix.is_floating_point()]
        guesses += [ids != fill for fill in (*padding_ids, IGNORED) for ids in tokens]

    for real in guesses:
        width = real.size(1)
        for left in (False, True):
            lengths = _row_lengths(real, left)
            # Without a name that says so, a few zeros at the ends of rows are more likely data than padding.
            is_padding = bool(attention_masks) or _has_no_gaps_or_empty_rows(real, lengths)
            if is_padding and int(lengths.min()) < width:
                padded = _padding_mask(lengths, width, left)
                return Side(_find_fills(group, list(attention_masks), padded, left, padding_ids), left)
    return None


def _side_with_lengths(
    group: Mapping[str, Tensor], fields: Mapping[str, Tensor], padding_ids: Sequence[int]
) -> Side | None:
    """Return how tensors of one shape (rows, width) are padded, if another of the batch's fields has their lengths."""
    name = find_lengths(group.values(), fields)
    if not name:
        return None
    width = next(iter(group.values())).size(1)
    padded = _padding_mask(on_host(fields[name]), width, left=False)
    return Side(_find_fills(group, [], padded, False, padding_ids), left=False, length_field=name)


def may_be_ids(field: Tensor) -> bool:
    """Whether a tensor may hold token ids, unlike labels, which have negative entries, and masks."""
    if field.dtype not in (torch.int32, torch.int64) or field.dim() != 2 or not field.numel():
        return False
    return bool(field.min() >= 0 and field.max() > 1)


def may_be_mask(name: str, matrix: Tensor) -> bool:
    """Whether a tensor holds only zeros and ones, and is not named like ``token_type_ids``, which do so too."""
    return bool(((matrix == 0) | (matrix == 1)).all()) and "type" not in name


def _has_no_gaps_or_empty_rows(real: Tensor, lengths: Tensor) -> bool:
    return torch.equal(lengths, real.sum(1)) and bool(lengths.all())


def _find_fills(
    group: Mapping[str, Tensor], attention_masks: Sequence[str], padded: Tensor, left: bool, padding_ids: Sequence[int]
) -> dict[str, Fill]:
    """Return the fill of each tensor of a side, given where the side is padded and the names of its attention masks."""
    fills: dict[str, Fill] = {name: _find_fill(on_host(tensor), padded, left) for name, tensor in group.items()}
    masked_ids = {name.replace("attention_mask", "input_ids") for name in attention_masks}
    for name in masked_ids & group.keys():
        if _is_real(group[name], fills[name], left)[padded].any():
            fills[name] = MASKED

    matrices = {name: on_host(tensor) for name, tensor in group.items() if tensor.dim() == 2}
    texts = {name: matrix for name, matrix in matrices.items() if "position" not in name and may_be_ids(matrix)}
    num_sequences = len(texts) + len(group) - len(matrices)  # the others have features for each position
    if num_sequences > 1:
        fills |= _fills_of_masks(matrices, left)
        known = [*padding_ids, *(fills[name] for name in masked_ids & group.keys())]
        fills |= _instead_of_last_tokens(texts, fills, known, padded, left)
    return fills


def _fills_of_masks(matrices: Mapping[str, Tensor], left: bool) -> dict[str, Fill]:
    """Return the fills of masks that may belong to another text. A token that such a mask shows is always real."""
    fills: dict[str, Fill] = {}
    for name, matrix in matrices.items():
        if not may_be_mask(name, matrix):
            continue
        real = matrix != _hidden_value(name)
        if "attention_mask" in name or _has_no_gaps_or_empty_rows(real, _row_lengths(real, left)):
            fills[name] = _hidden_value(name)
    return fills


def _instead_of_last_tokens(
    texts: Mapping[str, Tensor], fills: Mapping[str, Fill], known: Sequence[Fill], padded: Tensor, left: bool
) -> dict[str, Fill]:
    """Return new fills for texts whose guessed fill may be just their last token.

    A fill is trusted if it is ``known``, or if it occupies all of the padding.
    """
    trusted = list(known)
    if padded.sum() >= _TELLING_POSITIONS and padded.sum(1).max() >= _TELLING_RUN:
        trusted += [fills[name] for name, ids in texts.items() if not _is_real(ids, fills[name], left)[padded].any()]
    padding_ids = [fill for fill in trusted if isinstance(fill, int)]
    others: dict[str, Fill] = {}
    for name, ids in texts.items():
        if fills[name] not in trusted:
            last_tokens = ids[:, 0 if left else -1].tolist()
            others[name] = max(padding_ids, key=last_tokens.count, default=0)
    return others


def _hidden_value(mask_name: str) -> int:
    """Return a mask's value at the padding. A mask with "pad" in its name marks padding, and any other real tokens."""
    return 1 if "pad" in mask_name else 0


def _find_fill(field: Tensor, padded: Tensor, left: bool) -> float | None:
    """Return what a field is padded with, or None if it holds positions.

    The field may be longer than ``padded`` says, as a target beside its source is. So the fill is the most frequent
    value in the outermost column of the padded rows.
    """
    outermost_column = field[:, 0 if left else -1]
    ends = outermost_column[padded.any(1)].flatten()
    if ends.is_complex():
        ends = ends.real
    if ends.is_floating_point() and ends.isnan().any():
        return math.nan

    values, counts = ends.float().unique(return_counts=True)
    fill: float = IGNORED
    if IGNORED not in values:
        is_most_frequent = ends.float() == values[counts.argmax()]
        fill = ends[is_most_frequent][0].item()  # from ``ends``, since float32 has rounded the ``values``

    may_be_positions = field.dim() == 2 and not field.is_floating_point()
    if not may_be_positions:
        return fill
    fill_explains_padding = not _is_real(field, fill, left)[padded].any()
    if fill_explains_padding:
        return fill
    positions_explain_padding = not _is_real(field, None, left)[padded].any()
    return None if positions_explain_padding else fill


def _is_real(field: Tensor, fill: Fill, left: bool) -> Tensor:
    """Return where a field differs from its padding, with shape (rows, width)."""
    field = on_host(field)
    if isinstance(fill, str):  # `MASKED`, so the mask alone decides
        return torch.zeros(field.shape[:2], dtype=torch.bool, device="cpu")
    if fill is None:
        differs = _position_jumps(field, left)
    elif math.isnan(fill):
        differs = ~field.isnan()
    else:
        differs = field != fill
    if differs.dim() > 2:
        return differs.flatten(2).any(2)
    return differs


def _position_jumps(positions: Tensor, left: bool) -> Tensor:
    """Return where positions neither repeat their neighbour on the inner side nor count on, as padded ones do."""
    steps = positions.double().diff(dim=1)
    innermost = torch.ones_like(positions[:, :1], dtype=torch.bool)  # it has no such neighbour
    jumps = (steps != 0) & (steps != 1)
    return torch.cat([jumps, innermost] if left else [innermost, jumps], 1)


def _padding_mask(lengths: Tensor, width: int, left: bool) -> Tensor:
    """Return where rows of these lengths are padded, with shape (rows, width)."""
    padded = torch.arange(width, device="cpu") >= lengths[:, None]
    return padded.flip(1) if left else padded


def _row_lengths(real: Tensor, left: bool) -> Tensor:
    """Return how far each row's outermost real token is from its unpadded end, counting both; zero without any."""
    if left:
        real = real.flip(1)
    return (real * torch.arange(1, real.size(1) + 1, device="cpu")).amax(1)


def find_lengths(sequences: Iterable[Tensor], fields: Mapping[str, Tensor]) -> str:
    """Return the name of the field that holds the lengths of one of some padded tensors, or an empty string.

    Sequences of floats have no id that shows their padding. Without a mask, lengths do, if one value lies beyond them.
    Zeros alone do not, since they may be silence, and a model that is not told of them computes with them.

    For example, features of shape (2, 5, 80) come with the lengths ``[3, 5]``. They are padded if ``features[0, 3:]``
    holds only zeros. The labels ``[3, 5]`` of two unpadded sequences fail that test.
    """
    for sequence in filter(is_readable_sequence, sequences):
        for name, field in fields.items():
            is_integer = field.dtype in (torch.int32, torch.int64)
            if is_integer and field.shape == sequence.shape[:1] and _ends_at(sequence.detach(), on_host(field)):
                return name
    return ""


def is_readable_sequence(field: Tensor) -> bool:
    """Whether a field may be a sequence of floats, and is on the CPU. Reading from a GPU would make the host wait."""
    is_dense = field.layout == torch.strided and not field.is_nested
    return is_dense and field.is_floating_point() and field.dim() > 1 and field.is_cpu


def _ends_at(sequence: Tensor, lengths: Tensor) -> bool:
    """Whether all that follows these lengths is one value, and most rows have another just before."""
    width = sequence.size(1)
    if not 0 < int(lengths.min()) < width or int(lengths.max()) > width:
        return False
    fill = sequence[int(lengths.argmin()), -1].flatten()[0]

    def is_fill(values: Tensor) -> Tensor:
        return (values == fill) | (values.isnan() & fill.isnan())

    if not is_fill(sequence[lengths < width, -1]).all():  # this spares other data the slower tests
        return False
    last_is_fill = is_fill(sequence[torch.arange(len(lengths), device="cpu"), lengths - 1])
    if 2 * int(last_is_fill.reshape(len(lengths), -1).all(1).sum()) > len(lengths):
        return False
    return bool(is_fill(sequence[torch.arange(width, device="cpu") >= lengths[:, None]]).all())
