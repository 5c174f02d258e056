"""Finds which tokens of a batch are padding or repeat a prefix, and where the others lie in one packed matrix.

1. A flat position numbers the tokens of a matrix of ids row by row.
2. Each token is live, shared or skipped. A live one has a row of its own in the packed matrix. A shared one repeats the
   prefix of another sample, and uses that sample's row. A skipped one is padding.
3. Layouts are computed on the CPU, wherever the activations are.

For example, the ids ``[[7, 8, 9], [7, 5, 0]]`` have the shape (2, 3), and 0 is padding. With shared prefixes the second
text, which sorts first, stands for both: ``live`` is [1, 2, 3, 4], ``shared`` is [0] with the ``sources`` [3], and
``skipped`` is [5]. The packed matrix has four rows, and ``packed_row`` is [2, 0, 1, 2, 3, 3].
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property, reduce
from itertools import pairwise
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor

from wavelet.batch import sharing
from wavelet.batch.padding import FindSides, Side, is_readable_sequence, may_be_ids, may_be_mask
from wavelet.batch.rows import fields_of
from wavelet.devices.host import describes_samples, on_host, send

MASK = "attention_mask"
MIN_SHARED = 0.05
"""The share of the real tokens that must repeat a prefix. Below it, verifying that costs more than sharing saves."""


class Indexes(NamedTuple):
    """The attributes of a `Layout` with these names."""

    live: Tensor
    packed_row: Tensor
    skipped: Tensor


class Layout:
    """The tokens of one lookup in an embedding table.

    Args:
        real: A mask with the shape of the token ids, which is False at the padding.
        vocabulary: The size of the embedding table.
        source_positions: For each token, the flat position of the token that is computed for it; None to share nothing.
        packs: Whether to pack the tokens even if none is left out, as a measurement of memory and FSDP need.
        device: The device of the activations. The layout itself is on the CPU.
        ids: The token ids that were looked up, if the host knows them.
        priority: Overrides the computed priority, for a layout that is derived from another.
        name: Says where in the forward the layout has begun, in the same words for every batch.
        is_of_batch: Whether the tokens are a field of the batch, unlike the positions that a model makes.

    Attributes:
        grid, size: The shape of the token ids, and their number.
        live, skipped: The flat positions of the tokens that are packed, and of the padding.
        shared, sources: The flat positions of the tokens that repeat a prefix, and of the live tokens that they repeat.
        packed_row: For each flat position, its row in the packed matrix. A skipped token has a neighbour's row.
        is_full: Whether the packed matrix is the dense tensor itself.
        priority: Decides whose layout a sum of embeddings gets. The highest wins, so words win over positions.
        unshared: The layout with the same padding and no shared prefixes; None if nothing is shared.
    """

    def __init__(
        self,
        real: Tensor,
        vocabulary: int,
        source_positions: Tensor | None = None,
        *,
        packs: bool = False,
        device: Any = "cpu",
        ids: Tensor | None = None,
        priority: tuple[bool, int] | None = None,
        name: str = "",
        is_of_batch: bool = False,
    ) -> None:
        if not real.any():  # padding is filled with copies of real tokens, so without any all of it is computed
            real = torch.ones_like(real)
            source_positions = None
        self.grid = tuple(real.shape)
        self.size = real.numel()
        self.device = torch.device(device)
        self.device_type = self.device.type
        self.ids = ids
        self.name = name
        self.is_of_batch = is_of_batch
        self._vocabulary = vocabulary
        self._packs = packs
        real = real.flatten()
        self.real = real

        positions = torch.arange(self.size, device="cpu")
        source_positions = positions if source_positions is None else source_positions.flatten()
        is_live = real & (source_positions == positions)
        self.live = positions[is_live]
        self.skipped = positions[~real]
        self.shared = positions[real & ~is_live]
        self.num_skipped = len(self.skipped)
        self.num_shared = len(self.shared)
        self.sources = source_positions[self.shared]
        # Counting gives each position the row of the last live token up to it. Padding at the start gets row 0.
        self.packed_row = (is_live.cumsum(0) - 1).clamp(min=0)[source_positions]

        leaves_out_tokens = len(self.live) < self.size
        self.is_full = not leaves_out_tokens and not packs
        # A layout that leaves out tokens is preferred, and then the larger table, which is taken to hold the words.
        self.priority = (leaves_out_tokens, vocabulary) if priority is None else priority
        self.unshared: Layout | None = None
        if len(self.shared):  # that is only on the CPU, and neither in a measurement nor under FSDP
            self.unshared = self._with_real(real, name)

    @cached_property
    def on_device(self) -> Indexes:
        """The indexes for packing and unpacking, where the activations are."""
        return Indexes(*(send(index, self.device) for index in (self.live, self.packed_row, self.skipped)))

    @cached_property
    def row_of_token(self) -> Tensor:
        """With the shape of the token ids, each token's row in the packed matrix; -1 for a skipped one."""
        return self.packed_row.masked_fill(~self.real, -1).view(self.grid)

    def fits(self, shape: Sequence[int]) -> bool:
        """Whether a tensor of this shape has a row of features for each token."""
        return tuple(shape[:-1]) in (self.grid, (self.size,))

    def spans(self, shape: Sequence[int]) -> bool:
        """Whether a tensor of this shape may have entries for each token, in any arrangement."""
        neighbours = set(pairwise(shape))
        if self.grid in neighbours or self.grid[::-1] in neighbours:
            return True
        # The tokens may be flattened, also together with something else, such as each token's experts.
        return any(length > 0 and length % self.size == 0 for length in shape)

    def skips_tokens_of(self, other: Layout) -> bool:
        """Whether another text of the same shape has a real token where this one has padding."""
        if not self.num_skipped or not other.is_of_batch or other.grid != self.grid:
            return False
        may_be_positions = not other.num_skipped and other._vocabulary < self._vocabulary  # which a batch may hold too
        return not may_be_positions and bool(other.real[self.skipped].any())

    def joined_with(self, other: Layout) -> Layout:
        """Return the layout in which a token is padding only if it is padding in both layouts."""
        return self._with_real(self.real | other.real, f"{self.name} and {other.name}")

    def without_padding(self) -> Layout:
        """Return the same tokens, of which none is skipped or shared."""
        return self._with_real(torch.ones_like(self.real), self.name)

    def _with_real(self, real: Tensor, name: str) -> Layout:
        return Layout(
            real.view(self.grid),
            self._vocabulary,
            packs=self._packs,
            device=self.device,
            priority=self.priority,
            name=name,
            is_of_batch=self.is_of_batch,
        )


class Padding:
    """The padding of one batch, as its masks, labels, lengths and padding ids show it.

    Args:
        sides_of: Finds the groups of tensors that are padded together, given the batch's tensors by name.

    Attributes:
        features: The batch's padded sequences of floats, each with the mask of its real positions.
    """

    def __init__(self, batch: Any, sides_of: FindSides) -> None:
        self._padded_fields: list[tuple[Tensor, Tensor]] = []  # each with the mask of its real tokens
        self.features: list[tuple[Tensor, Tensor]] = []
        # For each padding id, and whether it pads on the left: whether that id occurs nowhere but in the padding.
        self._fills: dict[tuple[float, bool], bool] = {}
        self._ids: list[Tensor] = []
        self._unpadded_fields: list[Tensor] = []  # the fields of the encodings that have no padding at all
        self._given: tuple[Tensor, Tensor] | None = None  # the ids of the module that is running, and the real ones
        encodings = _encodings(batch)
        self._has_several_encodings = sum(any(map(may_be_ids, fields.values())) for fields in encodings) > 1
        for fields in encodings:
            self._ids += filter(may_be_ids, fields.values())
            sides = sides_of(fields)
            for side in sides:
                self._add(side, fields)
            if not sides:
                self._unpadded_fields += filter(_is_integer_matrix, fields.values())

    def layout_of(
        self,
        ids: Tensor,
        vocabulary: int,
        *,
        min_shared: float | None = None,
        packs: bool = False,
        device: Any = "cpu",
        name: str = "",
    ) -> Layout:
        """Return the layout of token ids, which the loss may have shifted or joined.

        Prefixes are shared if at least the share ``min_shared`` of the tokens repeats one.
        """
        real = self._real_tokens(ids)
        has_padding = real is not None
        if real is None:
            real = torch.ones_like(ids, dtype=torch.bool)
        is_of_batch = any(map(ids.equal, self._ids))
        if min_shared is not None and may_be_ids(ids):
            # Other ids, such as positions, may be equal in samples whose texts differ.
            is_text = has_padding or is_of_batch
            if is_text:
                sources = _first_with_prefix(ids, real)
                layout = Layout(real, vocabulary, sources, ids=ids, name=name, is_of_batch=is_of_batch)
                if len(layout.shared) >= min_shared * int(real.sum()):
                    return layout
        return Layout(real, vocabulary, packs=packs, device=device, ids=ids, name=name, is_of_batch=is_of_batch)

    def note_call(self, ids: Tensor, real: Tensor) -> bool:
        """Note a module's ids and which of them its mask shows as real. Return whether that changes their padding."""
        before = self._real_tokens(ids)
        self._ids.append(ids)
        self._given = None if real.all() else (ids, real)
        after = self._real_tokens(ids)
        return after is not None and (before is None or not after.equal(before))

    def end_call(self) -> None:
        """Forget the mask from `note_call`, since another module may look up the same ids without it."""
        self._given = None

    def pads_features_like(self, real: Tensor) -> bool:
        """Whether a mask hides positions only in samples whose features are padded, as it does after downsampling."""
        is_hiding = ~real.all(1)
        return any(len(known) == len(real) and not (is_hiding & known.all(1)).any() for _, known in self.features)

    def real_share(self) -> float:
        """Return the share of the padded fields' positions that hold real tokens."""
        # The fields of one side share a mask.
        masks = {id(real): real for _, real in (*self._padded_fields, *self.features)}.values()
        if not masks:
            return 1.0
        return sum(int(mask.sum()) for mask in masks) / sum(mask.numel() for mask in masks)

    def sharing_rows(self) -> list[int]:
        """Return the two rows with the longest common prefix, if the batch has enough to share; otherwise none."""
        layout = self._sharing_layout()
        if layout is None:
            return []
        # For each shared token, this holds the row that computes it and the row that repeats it.
        pairs = torch.stack([layout.sources, layout.shared], 1) // layout.grid[1]
        is_of_longest = pairs[:, 1] == pairs[:, 1].mode().values
        return pairs[is_of_longest][-1].tolist()

    def prefixes(self) -> sharing.Prefixes | None:
        """Describe the batch for the cost model, if it has enough to share."""
        layout = self._sharing_layout()
        if layout is None:
            return None
        masks = [self.layout_of(ids, 0).real.view(ids.shape) for ids in self._ids if len(ids) == layout.grid[0]]
        lengths = torch.stack([real.sum(1) for real in masks], 1)
        return sharing.Prefixes(torch.where(masks[0], self._ids[0], -1).numpy(), lengths.numpy())

    def _sharing_layout(self) -> Layout | None:
        """Return the layout of the first field of ids, if it shares prefixes.

        That field holds the prompts if the loss joins several fields.
        """
        if not self._ids:
            return None
        layout = self.layout_of(self._ids[0], 0, min_shared=MIN_SHARED)
        return layout if len(layout.shared) else None

    def _add(self, side: Side, fields: Mapping[str, Tensor]) -> None:
        """Note the features and the integer matrices that one side pads, and the ids that it pads them with."""
        real = ~side.padding(fields)
        self.features += [(field, real) for field in _features_of(side, fields) if not real.all()]
        for name, fill in side.fills.items():
            field = fields[name]
            if not _is_integer_matrix(field):
                continue
            self._padded_fields.append((field, real))
            # Only token ids have a padding id. Labels are padded with -100, and a mask holds only zeros and ones.
            if isinstance(fill, (int, float)) and fill >= 0 and field.max() > 1:
                # An id that real tokens have too, such as the end of a text, does not show the padding by itself.
                is_only_padding = not (field[real] == fill).any()
                key = fill, side.left
                self._fills[key] = self._fills.get(key, True) and is_only_padding

    def _real_tokens(self, ids: Tensor) -> Tensor | None:
        """Return which of some ids are not padding; None if the batch does not tell."""
        # Fields of several encodings may be equal, as token types are. A token is padding only if it is so in all.
        if any(map(ids.equal, self._unpadded_fields)):
            return None
        masks = [real for field, real in self._padded_fields if ids.equal(field)]
        if not masks and self._given is not None:
            given_ids, real = self._given
            if ids.equal(given_ids):
                return real
        if masks:
            # The model may have made such ids itself, as zeros, for an encoding that has no such field.
            may_be_made_up = not may_be_ids(ids) and self._has_several_encodings
            return None if may_be_made_up else reduce(torch.logical_or, masks)
        # These ids are not a field of the batch, but a run of a padding id at their edge still shows their padding.
        for (fill, left), is_only_padding in self._fills.items():
            real = without_edge_run(ids != fill, left=left)
            # A row of nothing but that id shows that it means something else here, and is not an empty text.
            if is_only_padding and real.any(1).all():
                return real
        return None


def without_edge_run(differs: Tensor, *, left: bool) -> Tensor:
    """Return which tokens are real, given which differ from the padding id. Only its run at the edge is padding."""
    if left:
        return differs.cumsum(1) > 0
    return differs.flip(1).cumsum(1).flip(1) > 0


def _features_of(side: Side, fields: Mapping[str, Tensor]) -> list[Tensor]:
    """Return a side's sequences of floats. Beside token ids, a matrix of floats only has a weight for each token."""
    floats = {name: fields[name] for name in side.fills if is_readable_sequence(fields[name])}
    has_ids = bool(floats) and any(may_be_ids(fields[name]) for name in side.fills)
    return [field for name, field in floats.items() if field.dim() > 2 or not (has_ids or may_be_mask(name, field))]


def _is_integer_matrix(field: Tensor) -> bool:
    return field.dim() == 2 and not field.is_floating_point() and field.dtype != torch.bool


def _first_with_prefix(ids: Tensor, real: Tensor) -> Tensor:
    """Return, for each token, the flat position of the token that stands for all that end the same prefix."""
    keys = torch.where(real, ids, -1).numpy()
    order, common_lengths = sharing.in_order(keys)
    first = numpy.arange(keys.size).reshape(keys.shape)
    for previous_row, row, length in zip(order, order[1:], common_lengths, strict=False):
        first[row, :length] = first[previous_row, :length]
    return torch.from_numpy(first)


def _encodings(batch: Any) -> list[dict[str, Tensor]]:
    """Group the fields by the attention mask whose name they share. Choices of one sample become rows of their own.

    For example, ``chosen_input_ids`` goes with ``chosen_attention_mask``.
    """
    fields = {
        name: on_host(field) for name, field in fields_of(batch).items() if field.is_cpu or describes_samples(field)
    }
    prefixes = [name.removesuffix(MASK) for name in fields if name.endswith(MASK)]
    prefixes.sort(key=len, reverse=True)  # the longest one that matches wins
    groups: dict[str | None, dict[str, Tensor]] = {}
    for name, field in fields.items():
        prefix = next(filter(name.startswith, prefixes), None)
        has_choices = field.dim() == 3 and not field.is_floating_point()
        groups.setdefault(prefix, {})[name] = field.flatten(0, 1) if has_choices else field
    return list(groups.values())
