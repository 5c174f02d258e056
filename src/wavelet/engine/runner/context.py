"""The facts about one batch that are known before it runs, computed once for all code that plans or runs it."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any

from torch import Tensor

from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.batch.cost import elements_of
from wavelet.batch.layouts import Padding
from wavelet.batch.padding import Side, find_sides, is_readable_sequence, padding_ids_of
from wavelet.batch.rows import Rows, fields_of, structure_of
from wavelet.decisions.refusal import Refusal
from wavelet.engine.common.options import Tuning
from wavelet.engine.runner.model import Model


@dataclass
class BatchContext:
    """One batch, and its place in the training. The properties are computed lazily.

    Args:
        model: The engine's wrapper around the user's model, with cached lists of its modules and parameters.
        tuning: The engine's switches for splitting, skipping, the kernels and audits.
        number: The batch's number, counted from 0.
        is_last: Whether an update follows the batch.
        accumulates: Whether memory must be left for the gradient of earlier batches.
        fuses_update: Whether the engine makes the optimizer step, with a fused kernel where it can.
        can_repeat: Whether the batch can be repeated, or its gradient corrected, after its last backward.
        overlapped_bytes: The bytes that the ranks can send during the last backward.
        weighs_ranks: Whether the ranks are weighed by the counts that their losses are means over.
        num_overlapping: The number of batches of this update that may overlap if they stay whole.
    """

    batch: Any
    model: Model
    tuning: Tuning
    number: int = 0
    is_last: bool = True
    accumulates: bool = False
    fuses_update: bool = False
    can_repeat: bool = True
    overlapped_bytes: int = 0
    weighs_ranks: bool = False
    num_overlapping: int = 1

    @cached_property
    def elements(self) -> int:
        """The number of elements in the batch's tensors."""
        return elements_of(self.batch)

    @cached_property
    def structure(self) -> int:
        """A checksum of the batch's structure, which ignores sizes and values."""
        return structure_of(self.batch)

    @cached_property
    def kind(self) -> str:
        """The key of this kind of batch: its structure and the model's modes. Call `Model.refresh` first."""
        return f"{self.structure:08x}{self.model.modes():08x}"

    @cached_property
    def rows(self) -> Rows | Refusal:
        """The batch's samples, or why they cannot be told apart."""
        return Rows.of(self.batch, self.tuning.split)

    @cached_property
    def has_padded_floats(self) -> bool:
        """Whether a mask or lengths show padding in a sequence of floats."""
        has_floats = any(map(is_readable_sequence, fields_of(self.batch).values()))  # a far cheaper test
        return has_floats and bool(self.padding.features)

    @cached_property
    def padding_ids(self) -> list[int]:
        """The token ids that may mean padding."""
        return padding_ids_of(self.model.modules)

    @cached_property
    def sides(self) -> list[Side]:
        """The groups of the batch's fields that are padded together."""
        return find_sides(self.batch, self.padding_ids)

    @cached_property
    def padding(self) -> Padding:
        """Which of the batch's tokens are real, and which are padding."""
        return Padding(self.batch, self.sides_of)

    def sides_of(self, samples: Any) -> list[Side]:
        """Return the `sides` of any samples. The batch and its copies, which forwards get, are searched only once."""
        own, other = fields_of(self.batch), fields_of(samples)
        is_copy = list(own) == list(other) and all(map(_is_copy, own.values(), other.values()))
        return list(self.sides) if is_copy else find_sides(other, self.padding_ids)


def _is_copy(first: Tensor, second: Tensor) -> bool:
    """Values on a GPU are not compared, since the host would wait for them."""
    if first is second:
        return True
    return is_plain_memory(first) and is_plain_memory(second) and first.dtype == second.dtype and first.equal(second)
