"""The packed matrix of an activation, which has a row for each real token.

1. `ComputedRows` exist. `PendingRows` are a recipe, which computes only the rows that are wanted.
2. A recipe runs later than its operator was called. So it runs under the grad mode, inference mode and autocast of that
   call, and the attempt fails if a tensor that it reads has changed since. `CallContext` does both.
3. Rows never change. Unpacking them makes a tensor that may be written.
4. In that tensor the padding holds made-up values. The attempt fails if a gradient reaches them.

For example, two texts of 3 and 5 tokens are padded to ids of shape (2, 5). A linear layer with 16 outputs has a packed
matrix of shape (8, 16). If the loss reads only the last token of each text, `TokenRows.get` computes (2, 16). If a
convolution reads the tensor, `TokenRows.unpacked` computes (8, 16), and makes that (2, 5, 16).
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.tensors import reshaped_in_place
from wavelet.batch.layouts import Layout
from wavelet.decisions.refusal import Code
from wavelet.devices.gradients import has_nonzero
from wavelet.optimizations.ledger import PREFIXES, Ledger
from wavelet.optimizations.skipping.postponed import CallContext, TensorType, recording
from wavelet.safety.checks.stand_ins import write_stand_ins

_PREFIX_TOLERANCE = 1e-6
"""The relative difference up to which two copies of a prefix count as equal. Kernels may round rows differently."""


class TokenRows:
    """A matrix with a row for each token.

    Attributes:
        layout: Says which tokens have a row.
        row_type: The matrix's width, dtype and device.
        operands: The operands of the operator that has yet to compute the matrix; empty if it only has to be gathered.
        depth: The length of the longest chain of operators that must run to compute the matrix.
        values: The matrix, if it has existed from the start.
    """

    ledger: Ledger
    layout: Layout
    row_type: TensorType
    requires_grad: bool
    operands: Sequence[TokenRows] = ()
    depth = 0
    values: Tensor | None = None

    @abstractmethod
    def get(self, wanted: Tensor | None) -> Tensor:
        """Return some rows of the packed matrix; all for None."""

    @abstractmethod
    def _modes(self) -> AbstractContextManager[Any]:
        """Return a context in which what is made from the rows gets their gradient, whoever asks for it first."""

    def unpacked(self) -> Tensor:
        """Return the dense tensor, in which each skipped position repeats a real token.

        Zeros would hide a read: a loss that squares the padding gives zeros no gradient.
        """
        values = self.get(None)
        layout = self.layout
        ledger = self.ledger
        if layout.is_full:
            return values
        with self._modes():
            dense = values.index_select(0, layout.on_device.packed_row)
            # A copy only ties with a real token, so a maximum would not show that it reads it.
            write_stand_ins(ledger.stand_ins, dense, layout)

        def verify_padding_is_unread(gradients: tuple[Tensor | None, ...]) -> None:
            if gradients[0] is not None:
                is_read = has_nonzero(gradients[0].index_select(0, layout.on_device.skipped))
                ledger.alarms.add(is_read, partial(ledger.note_read, layout.name))

        if layout.num_skipped:
            ledger.note_padding()
            if dense.grad_fn is not None:
                dense.grad_fn.register_prehook(verify_padding_is_unread)
        if layout.num_shared:
            ledger.used.add(PREFIXES)
        with self._modes():
            return reshaped_in_place(dense, (*layout.grid, dense.size(1)))


class ComputedRows(TokenRows):
    """Rows that exist already. Their layout must not be full, or unpacking would let the forward write to it."""

    def __init__(self, ledger: Ledger, layout: Layout, values: Tensor) -> None:
        self.ledger = ledger
        self.layout = layout
        self.requires_grad = values.requires_grad
        self.values: Tensor = values

    @property
    def row_type(self) -> TensorType:  # type: ignore[override]
        """The type of the matrix. It is made on demand, since it is rarely needed."""
        return TensorType.of_rows(self.values)

    @classmethod
    def of_layer(cls, ledger: Ledger, layout: Layout, values: Tensor, work: int) -> ComputedRows:
        """Take the result of a layer with ``work`` multiplications for each row, and count the multiplications."""
        ledger.count_layer(work * layout.size, work * layout.num_skipped)
        ledger.count_computed(work * values.shape[0], work * layout.num_shared)
        return cls(ledger, layout, values)

    def get(self, wanted: Tensor | None) -> Tensor:
        if wanted is None:
            return self.values
        with self._modes():
            return self.values.index_select(0, wanted)

    def _modes(self) -> AbstractContextManager[Any]:
        return recording()


class PendingRows(TokenRows):
    """The result of an operator that has not run yet.

    Args:
        compute: Runs the operator, given the indexes of the wanted rows (None for all) and those rows of each operand.
        context: The modes of the operator's call, and the tensors that ``compute`` reads.
        weight: The weight, if the operator is a linear layer, whose multiplications are then counted.
        is_frozen: Whether the weight has a row for each output, and nothing in the layer is trained.
    """

    def __init__(
        self,
        ledger: Ledger,
        layout: Layout,
        compute: Callable[..., Tensor],
        operands: Sequence[TokenRows],
        context: CallContext,
        row_type: TensorType,
        *,
        requires_grad: bool,
        weight: Tensor | None = None,
        is_frozen: bool = False,
    ) -> None:
        self.ledger = ledger
        self.layout = layout
        self.row_type = row_type
        self.requires_grad = requires_grad
        self.operands = operands
        self.frozen_weight = weight if is_frozen else None
        self.depth = 1 + max((operand.depth for operand in operands), default=0)
        self.work = 0 if weight is None else weight.numel()
        self._weight_id = id(weight)
        self._compute: Callable[..., Tensor] | None = compute  # None once all rows are computed
        self._context = context
        self._num_selected = 0  # the rows that were computed for selections, which is wasted if all are needed later
        self._cached: tuple[Tensor | None, Tensor] | None = None  # the rows that were last wanted, and their values
        if self.work:
            ledger.count_layer(self.work * layout.size, self.work * layout.num_skipped)
            ledger.count_waiting(self._weight_id, 1)

    @classmethod
    def of(cls, ledger: Ledger, layout: Layout, dense: Tensor) -> PendingRows:
        """Take the rows of a tensor that exists."""
        flat = dense.reshape(layout.size, dense.size(-1))
        if layout.num_shared and not _are_rows_close(flat.detach(), layout.shared, layout.sources):
            text = "samples with the same prefix have different activations for it"
            ledger.note(Code.DIFFERENT_PREFIXES, text, PREFIXES)

        def gather(wanted: Tensor | None) -> Tensor:
            if wanted is not None:
                return flat.index_select(0, layout.on_device.live[wanted])
            if layout.is_full:
                return flat
            return flat.index_select(0, layout.on_device.live)

        context = CallContext(ledger, [flat], layout.device_type)
        requires_grad = context.has_gradients and flat.requires_grad
        return cls(ledger, layout, gather, (), context, TensorType.of_rows(flat), requires_grad=requires_grad)

    def get(self, wanted: Tensor | None) -> Tensor:
        """The last result is cached by the identity of ``wanted``, so that a shared operand runs once."""
        is_complete = self._compute is None
        if self._cached is not None and (is_complete or self._cached[0] is wanted):
            self._context.verify()
            cached_rows, values = self._cached
            if cached_rows is wanted or wanted is None:
                return values
            with self._modes():
                return values.index_select(0, wanted)
        values = self.run(wanted, *[operand.get(wanted) for operand in self.operands])
        self._cached = wanted, values
        if wanted is None:
            self._drop_recipe(values)
        return values

    def run(self, wanted: Tensor | None, *operands: Tensor) -> Tensor:
        """Apply the operator to some rows of its operands."""
        assert self._compute is not None
        values: Tensor = self._context.call(self._compute, wanted, *operands)
        if self.work:
            num_shared = self.layout.num_shared if wanted is None else 0
            self.ledger.count_computed(self.work * values.size(0), self.work * num_shared)
            if wanted is not None:
                self._num_selected += values.size(0)
        return values

    def _modes(self) -> AbstractContextManager[Any]:
        return self._context.modes()

    def _drop_recipe(self, values: Tensor) -> None:
        """Let go of the operands, now that ``values`` holds all rows."""
        self._compute = None
        self.operands = ()
        self.depth = 0
        # Without padding the dense tensor is this very memory. A write to it must not reach the operators that were
        # called before that write and still wait for these rows.
        self._context.watch([values] if self.layout.is_full else ())
        if self.work:
            self.ledger.count_repeated(self.work * self._num_selected)
            self.ledger.count_waiting(self._weight_id, -1)


def down_to_linear(rows: TokenRows) -> list[PendingRows]:
    """Return the last linear layer before some rows, followed by the operators on its result.

    The list is empty if one of them has several operands, or if no linear layer is waiting to run.
    """
    steps: list[PendingRows] = []
    while isinstance(rows, PendingRows) and len(rows.operands) == 1:
        steps.insert(0, rows)
        if rows.work:
            return steps
        (rows,) = rows.operands
    return []


def _are_rows_close(flat: Tensor, rows: Tensor, other_rows: Tensor) -> bool:
    """Whether two lists of rows of a matrix hold the same values up to rounding."""
    first = flat.index_select(0, rows)
    second = flat.index_select(0, other_rows)
    if torch.equal(first, second):
        return True
    return bool(((first - second).abs().amax(1) <= _PREFIX_TOLERANCE * second.abs().amax(1)).all())
