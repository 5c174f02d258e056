"""The facts about one batch that are known before it runs, computed once for all code that plans or runs it."""

from dataclasses import dataclass
from functools import cached_property
from typing import Any

from wavelet.batch import cost
from wavelet.batch.padding import Side, find_sides, padding_ids_of, sample_lengths
from wavelet.batch.rows import Rows, fields_of, structure_of
from wavelet.engine.common.options import Tuning
from wavelet.engine.runner.model import Model


@dataclass
class BatchContext:
    """One batch, and its place in the training. The properties are computed lazily.

    Args:
        model: The engine's wrapper around the user's model, with cached lists of its modules and parameters.
        tuning: The engine's switches for splitting, skipping and the kernels.
        number: The batch's number, counted from 0.
        accumulates: Whether memory must be left for the gradient of earlier batches.
        fuses_update: Whether the engine makes the optimizer step, with a fused kernel where it can.
        overlapped_bytes: The bytes that the ranks can send during the last backward.
    """

    batch: Any
    model: Model
    tuning: Tuning
    number: int = 0
    accumulates: bool = False
    fuses_update: bool = False
    overlapped_bytes: int = 0

    @cached_property
    def elements(self) -> int:
        """The number of elements in the batch's tensors."""
        return cost.elements_of(self.batch)

    @cached_property
    def is_tiny(self) -> bool:
        """Whether no optimization could gain, even if every parameter met every element of the batch."""
        threads = cost.wave_threads(is_on_gpu=self.model.device.type != "cpu")
        return cost.is_tiny(self.model.size, self.elements, threads)

    @cached_property
    def kind(self) -> str:
        """The key of this kind of batch: its structure and the model's modes. Call `Model.refresh` first."""
        return f"{structure_of(self.batch):08x}{self.model.modes():08x}"

    @cached_property
    def rows(self) -> Rows | str:
        """The batch's samples, or why they cannot be told apart."""
        return Rows.of(self.batch, self.tuning.split)

    @cached_property
    def padding_ids(self) -> list[int]:
        """The token ids that may mean padding."""
        return padding_ids_of(self.model.modules)

    @cached_property
    def sides(self) -> list[Side]:
        """The groups of the batch's fields that are padded together."""
        return find_sides(self.batch, self.padding_ids) if isinstance(self.rows, Rows) and self.rows.is_aligned else []

    @cached_property
    def has_padding(self) -> bool:
        """Whether any sample is shorter than the batch is wide."""
        if not isinstance(self.rows, Rows) or not self.sides:
            return False
        widths = [side.width(fields_of(self.batch)) for side in self.sides]
        return sample_lengths(self.rows, self.sides).amin(0).tolist() != widths
