"""Tensors whose tokens stay packed while their features are split into heads, rotated and joined again.

An `Arranged` tensor has the samples in its first dimension, and the positions in any other. Its `PackedStep` can
make it in two ways, and has done neither:

1. Attention and linear layers ask for its packed rows. The step then runs on the rows of its operands.
2. Any other operator needs the tensor. The step then runs as it was called, so that values, strides and views are the
   plain loop's. All other waiting steps run too, since their operands could be written from now on.

For example, queries of shape (2, 5, 16) with 8 real tokens are viewed as (2, 5, 4, 4) and transposed to (2, 4, 5, 4).
Their packed rows have the shape (8, 4, 4), and the transposition leaves the rows unchanged.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from torch import Tensor

from wavelet._utils._torch.tensors import wrapper_of
from wavelet._utils.blame import delegate
from wavelet.batch.layouts import Layout
from wavelet.optimizations.ledger import PACKED_ATTENTION, Ledger
from wavelet.optimizations.skipping.deferred import BlockScope, Deferred, Lazy, computed
from wavelet.optimizations.skipping.postponed import CallContext, TensorType, recording
from wavelet.optimizations.skipping.rows import ComputedRows, TokenRows
from wavelet.optimizations.skipping.views import TokenForm, features_of

Memo = dict[Any, Any]
"""The rows that one use has computed so far. They are not kept longer, since a key-value cache keeps the steps."""


class Constant:
    """An ordinary operand that may differ between tokens, such as the cosines of a rotary embedding.

    Args:
        tensor: The operand, as the operator got it.
        form, layout: The form and the token layout of the operator's `Arranged` operand.
    """

    def __init__(self, tensor: Tensor, form: TokenForm, layout: Layout) -> None:
        self.tensor = tensor
        self._position_dim = form.position_dim
        self._layout = layout
        self._sizes = (1,) * (len(form.shape) - tensor.dim()) + tensor.shape
        self.row_type = TensorType((0, *features_of(self._sizes, form.position_dim)), tensor.dtype, tensor.device)

    def packed(self, memo: Memo) -> Tensor:
        """Return the operand's entries for the real tokens."""
        key = id(self.tensor), self._sizes, self._position_dim, self._layout
        if key not in memo:
            sizes = list(self._sizes)
            sizes[0], sizes[self._position_dim] = self._layout.grid
            by_token = self.tensor.expand(sizes).movedim(self._position_dim, 1).flatten(0, 1)
            memo[key] = by_token.index_select(0, self._layout.live)
        rows: Tensor = memo[key]
        return rows


class PackedStep:
    """One deferred operator, which can run on packed rows or on the unpacked tensors.

    Args:
        call: The function, and the positional and named arguments with which it was called.
        on_rows: Computes the result from the packed rows of ``operands``; None to pass on the first operand's rows.
        operands: The arguments of the call that have entries for each token, in a form that can give its packed rows.
        context: The grad mode and autocast of the call; None for a view, which is the same under all modes.
        scope: The checkpointed block, or the whole forward, in which the step waits.

    Attributes:
        depth: The length of the longest chain of steps that ends with this step.
    """

    def __init__(
        self,
        call: tuple[Any, Any, Any],
        on_rows: Callable[..., Any] | None,
        operands: Sequence[Arranged | TokenRows | Constant],
        context: CallContext | None,
        scope: BlockScope,
    ) -> None:
        self.scope = scope
        self.is_waiting = True
        self.depth = 1
        for operand in operands:
            if type(operand) is Arranged and operand.step.depth >= self.depth:
                self.depth = operand.step.depth + 1
        self._call = call
        self._on_rows = on_rows
        self._operands = operands
        self._context = context
        self._result: Any = None
        scope.add(self, is_step=True)

    def packed(self, memo: Memo) -> Any:
        """Return the operator's result for the real tokens."""
        if self not in memo:
            memo[self] = self._rows(memo) if self._context is None else self._context.call(self._rows, memo)
        return memo[self]

    def dense(self) -> Any:
        """Return the result of the original call, on unpacked tensors."""
        if self.is_waiting:
            self.is_waiting = False
            func, *arguments = self._call
            args, kwargs = computed(arguments)
            run = partial(delegate, func, *args, **kwargs)
            with recording():  # the next reader may need a gradient, even if this one does not
                self._result = run() if self._context is None else self._context.call(run)
            self._call, self._on_rows, self._operands = (None, (), {}), None, ()
        return self._result

    def _rows(self, memo: Memo) -> Any:
        operands = [
            operand.get(None) if isinstance(operand, TokenRows) else operand.packed(memo) for operand in self._operands
        ]
        return operands[0] if self._on_rows is None else self._on_rows(*operands)


class Arranged(Lazy):
    """Stands for a result of a `PackedStep`.

    Attributes:
        place: The index of this tensor among the step's results; None if the step returns one tensor.
        token_layout: Says which tokens are real.
        form: The tensor's shape, the dimension of its positions and the type of its packed rows.
    """

    part = PACKED_ATTENTION
    step: PackedStep
    place: int | None
    token_layout: Layout
    form: TokenForm
    _matrix: TokenRows | None = None

    @staticmethod
    def of(step: PackedStep, place: int | None, layout: Layout, form: TokenForm, *, requires_grad: bool) -> Arranged:
        shape, _, (_, dtype, device) = form
        arranged: Arranged = wrapper_of(Arranged, shape, dtype, device, requires_grad=requires_grad)
        arranged.step = step
        arranged.place = place
        arranged.token_layout = layout
        arranged.form = form
        return arranged

    def packed(self, memo: Memo) -> Tensor:
        """Return a row for each real token, with the other dimensions in their order. The step must be waiting."""
        result = self.step.packed(memo)
        rows: Tensor = result if self.place is None else result[self.place]
        return rows

    def as_matrix(self, ledger: Ledger) -> TokenRows | None:
        """Compute the rows of a tensor of shape (samples, positions, features); None if it has been unpacked."""
        if not self.step.is_waiting or (len(self.form.shape), self.form.position_dim) != (3, 1):
            return None
        if self._matrix is None:  # a layer and its adapter read the same tensor
            ledger.note_padding()
            with recording():  # the next reader may need a gradient, even if this one does not
                self._matrix = ComputedRows(ledger, self.token_layout, self.packed({}))
        return self._matrix

    def value(self) -> Tensor:
        if self.step.is_waiting:
            self.step.scope.flush_steps()
        result = self.step.dense()
        tensor: Tensor = result if self.place is None else result[self.place]
        return tensor


LAZY_TYPES = frozenset({Deferred, Arranged})
