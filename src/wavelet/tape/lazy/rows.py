"""The rows of the real tokens, which may *wait* until it is known which of them are needed.

For example, a classifier reads the first token of each text. The layers after the last attention then wait, and
compute one row for each text. A layer whose rows were all needed remembers that, and no longer waits.
"""

import threading
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch.ambient import Ambient
from wavelet._utils._torch.interception import saved_tensor_hooks
from wavelet.tape.recording.held import HeldTensor, LateOperands

LOCK = threading.RLock()
"""Held while late work runs, so that threads which read the same tensor compute it once."""
_MAX_DEPTH = 60
"""The most operators that wait in a chain. They are computed by recursion, which Python limits."""
_NO_ROWS = torch.zeros(0, dtype=torch.long, device="cpu")
"""The wanted rows of the call that only finds the form of a result. Any device takes an index from the CPU."""

Compute = Callable[..., Tensor]
"""Takes the numbers of the wanted rows, or None for all, and then the operands. Of those that are rows, it gets the
wanted ones."""


class RowPiece(NamedTuple):
    """Some computed rows, with their numbers. ``wanted`` is None for all rows."""

    wanted: Tensor | None
    values: Tensor


class Bypass(NamedTuple):
    """A piece of zeros that stands for rows in the graph. It gets their gradient once ``is_watched`` is set."""

    piece: RowPiece
    is_watched: threading.Event


class WaitingStep(NamedTuple):
    """An operator that has not run yet.

    Args:
        compute: Runs the operator.
        operands: Its rows, its ordinary tensors as they were held, and its other arguments.
        ambient: The settings under which it was called.
        role: What the operator is, for a rule that fuses it with a later one; None for most operators.
    """

    compute: Compute
    operands: Sequence[Any]
    ambient: Ambient
    role: Any


class LazyRows:
    """A matrix, or a tensor of more dimensions, with a row for each real token.

    Attributes:
        like: A tensor with the dtype, the graph and the shape of one row. It has all rows, or none while they wait.
        step: The operator that computes the rows, or None once all are computed.
        pieces: All that was computed. A gradient of these rows is the sum of the gradients of the pieces.
        bypass: If a fused kernel has used some rows without computing them, how they can still get their gradient.
        refusal: If a program has used the rows in a way that gives them no gradient, the cause of the
            `LazyTensorError` for code that asks for that.
        depth: The number of operators that wait in the longest chain up to these rows.
    """

    __slots__ = "bypass", "depth", "like", "pieces", "refusal", "step"

    def __init__(self, values: Tensor, step: WaitingStep | None = None, depth: int = 0) -> None:
        self.like = values
        self.step = step
        self.depth = depth
        self.pieces = [] if step else [RowPiece(None, values)]
        self.bypass: Bypass | None = None
        self.refusal = ""

    @classmethod
    def of(
        cls,
        compute: Compute,
        operands: Sequence[Any],
        hold: Callable[[Tensor], HeldTensor],
        *,
        waits: bool = False,
        role: Any = None,
    ) -> LazyRows:
        """Apply an operator to rows. It waits if an operand does, or if it is asked to.

        Nothing waits under saved-tensor hooks, since a checkpointed block must save the same when it is recomputed.
        """
        depth = 0
        for operand in operands:
            if type(operand) in _SOURCES and operand.depth > depth:
                depth = operand.depth
        if not (waits or depth) or depth >= _MAX_DEPTH or saved_tensor_hooks() is not None:
            return cls(_run(compute, None, [item.get() if type(item) in _SOURCES else item for item in operands]))
        held = [hold(operand) if isinstance(operand, Tensor) else operand for operand in operands]
        like = compute(_NO_ROWS, *[_without_rows(item) if type(item) in _SOURCES else item for item in operands])
        return cls(like, WaitingStep(compute, held, Ambient.now(), role), depth + 1)

    def get(self, wanted: Tensor | None = None) -> Tensor:
        """Return the wanted rows, or all. The caller must not write to them.

        At most one selection is computed alone. A request for further rows computes all.
        """
        if self.step is not None:
            with LOCK:
                if wanted is not None and (selection := self._selection(wanted)) is not None:
                    return selection
                self._compute_all()
        return self.like if wanted is None else self.like.index_select(0, wanted)

    def _selection(self, wanted: Tensor) -> Tensor | None:
        if self.step is None:  # another thread has computed all
            return None
        if not self.pieces:
            self.pieces.append(RowPiece(wanted, _run_late(self.step, wanted)))
        computed, values = self.pieces[0]
        assert computed is not None
        if computed is wanted or torch.equal(computed, wanted):
            return values
        if not bool(torch.isin(wanted, computed).all()):
            return None
        ordered, order = computed.sort()
        return values.index_select(0, order[torch.searchsorted(ordered, wanted)])

    def _compute_all(self) -> None:
        if self.step is None:
            return
        values = _run_late(self.step, None)
        for wanted, earlier in self.pieces:
            keep_values(values, (wanted,), earlier)
        self.pieces.append(RowPiece(None, values))
        self.like, self.step, self.depth = values, None, 0


class SelectedRows(NamedTuple):
    """An operand that has some of the rows of another, by their numbers."""

    source: LazyRows
    numbers: Tensor

    @property
    def like(self) -> Tensor:
        """As for `LazyRows`."""
        return self.source.like

    @property
    def depth(self) -> int:
        """The number of operators that wait before it."""
        return self.source.depth

    def get(self, wanted: Tensor | None = None) -> Tensor:
        """Return the wanted rows, or all."""
        return self.source.get(self.numbers if wanted is None else self.numbers[wanted])


_SOURCES = LazyRows, SelectedRows


def keep_values(target: Tensor, index: tuple[Any, ...], earlier: Tensor) -> None:
    """Write values that were handed out over their recomputation, which may be rounded differently."""
    if any(stride == 0 and size > 1 for size, stride in zip(target.shape, target.stride(), strict=True)):
        return  # an expanded tensor cannot be written
    with torch.inference_mode(target.is_inference()):
        target.data[index] = earlier.detach().clone()  # the two may share their memory


def _without_rows(source: LazyRows | SelectedRows) -> Tensor:
    return source.like if source.depth else source.like[:0]


def _rows_of(operand: Any, wanted: Tensor | None) -> Any:
    return operand.get(wanted) if type(operand) in _SOURCES else operand


def _run(compute: Compute, wanted: Tensor | None, operands: list[Any]) -> Tensor:
    """Each result is a tensor of its own, so that the gradient of one lazy tensor is not taken for another's."""
    values: Tensor = compute(wanted, *operands)
    for operand in operands:
        if operand is values:
            values = values.view_as(values)
    return values


def _run_late(step: WaitingStep, wanted: Tensor | None) -> Tensor:
    late = LateOperands()
    with step.ambient.restored():
        operands = [late.get(item) if type(item) is HeldTensor else _rows_of(item, wanted) for item in step.operands]
        values = _run(step.compute, wanted, operands)
    late.update_before_backward([values])
    return values
