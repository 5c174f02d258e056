"""Activation checkpointing: a block's recomputation must pack, and replay, exactly where its forward has.

By then the tape may have been replayed. So a block notes what was known of each lazy tensor that it takes from
outside, and its recomputation gets *twins*: fresh lazy tensors with the same parts, on a tape of their own.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor

from wavelet._utils._torch.ambient import Ambient
from wavelet._utils._torch.boundaries import StartCheckpoint
from wavelet.tape.entry.mode import inside, without_mode
from wavelet.tape.errors import LazyTensorError
from wavelet.tape.forward import ForwardPass, here
from wavelet.tape.lazy.parts import KnownPart, Packed
from wavelet.tape.lazy.substitute import Substitute
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.recording.tape import Cell, Tape, TapeEntry

_OUTSIDE = object()
"""The block of a twin. Like the tensor that it repeats, it was not made in the block that is running."""


class BlockInput(NamedTuple):
    """A lazy tensor as a block has found it. Unlike the tensor, this does not hold the tape, which holds graphs."""

    cell: Cell
    part: KnownPart
    forward: ForwardPass


class CheckpointedBlock:
    """One checkpointed call, with the state of the thread in which it began.

    Args:
        is_reentrant: Whether its forward runs without a graph.

    Attributes:
        programs: For each repeated block that its forward has called, whether that ran as a program.
        programs_to_repeat: Those that a recomputation has yet to call.
    """

    def __init__(self, *, is_reentrant: bool = False) -> None:
        self.is_reentrant = is_reentrant
        self.inputs: dict[Cell, BlockInput] = {}
        self.programs: list[bool] = []
        self.programs_to_repeat: Iterator[bool] = iter(())
        self._outer: CheckpointedBlock | None = here.block
        self._forward = here.forward
        self._may_pack = here.may_pack
        with without_mode():
            calls = here.calls.examined() if self._forward is not None and self._may_pack else None
        self._state = {"is_idle": here.is_idle, "calls": calls, "scope": here.scope}
        self._twins: dict[Cell, LazyTensor] | None = None

    @contextmanager
    def running(self) -> Iterator[None]:
        """Surround the block's forward."""
        here.block = self
        try:
            yield
        finally:
            here.block, self._outer = self._outer, None
            if here.block is None:
                here.tape = None

    @contextmanager
    def recomputing(self, *, may_pack: bool = True) -> Iterator[None]:
        """Surround a recomputation, which continues the forward that the block was part of."""
        forward = self._forward
        tape = None if forward is None else Tape(forward, is_recomputation=True)
        self._twins, self.programs_to_repeat = {}, iter(self.programs)
        try:
            with inside(forward, block=self, tape=tape, may_pack=may_pack and self._may_pack, **self._state):
                yield
        finally:
            self._twins = None
            if forward is not None:
                forward.forget_masks()

    def operand(self, tensor: Substitute) -> Substitute:
        """Return the tensor that an operator inside the block gets in the place of a substitute."""
        if type(tensor) is not LazyTensor or tensor.block is self:
            return tensor
        if self._twins is not None:
            return self.twin(tensor.cell) if tensor.cell in self.inputs else tensor
        outer = tensor if self._outer is None else self._outer.operand(tensor)
        assert isinstance(outer, LazyTensor)
        if outer.cell.value is None and outer.cell not in self.inputs:
            if type(outer.part) is Packed:
                outer.part.rows.get()  # rows that wait would be computed in the forward alone
            self.inputs[outer.cell] = BlockInput(outer.cell, outer.part, outer.tape.forward)
            # Twins share one tape, so a replay must settle the same tensors in the forward.
            here.tape = here.tape or outer.tape
            here.tape.current().join(outer.tape.current())
        return outer

    def twin(self, cell: Cell, part: KnownPart | None = None) -> LazyTensor:
        """Return the recomputation's tensor for an input, with the part that the forward has seen or with another."""
        assert self._twins is not None
        if cell not in self._twins:
            known = self.inputs[cell]
            here.tape = here.tape or Tape(known.forward, is_recomputation=True)
            tape = here.tape.current()
            twin = self._twins[cell] = LazyTensor.of(part or known.part, tape)
            twin.block = _OUTSIDE
            tape.entries.append(TapeEntry(partial(_true_value, cell), (), {}, Ambient.now(), [twin.cell]))
        return self._twins[cell]


def _true_value(cell: Cell) -> Tensor:
    if cell.value is None:
        raise LazyTensorError(
            "a checkpointed block, or a mode around the backward, reads the padding when the block is recomputed, "
            "but did not in its forward"
        )
    return cell.value


def checkpoint(start: StartCheckpoint, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Iterator[None]:
    """Run the forward of a block with ``use_reentrant=False``, as `Interceptors.checkpoint`."""
    block = CheckpointedBlock()
    with block.running():
        with without_mode():
            cells, ordinary = _without_substitutes(block, args)
        with start(partial(_recompute, block, function, cells), ordinary, kwargs):
            yield


def _without_substitutes(block: CheckpointedBlock, args: tuple[Any, ...]) -> tuple[dict[int, Cell], tuple[Any, ...]]:
    """Return the cells of the lazy arguments by their places, and arguments that torch can save."""
    cells, ordinary = {}, list(args)
    for place, arg in enumerate(args):
        if not isinstance(arg, Substitute):
            continue
        operand = block.operand(arg)
        if type(operand) is LazyTensor and operand.cell.value is None:
            cells[place], ordinary[place] = operand.cell, operand.part.like
        else:
            ordinary[place] = operand.plain("checkpoint")
    return cells, tuple(ordinary)


def _recompute(
    block: CheckpointedBlock, function: Callable[..., Any], cells: dict[int, Cell], *args: Any, **kwargs: Any
) -> Any:
    with block.recomputing():
        with without_mode():
            inputs = [block.twin(cells[place]) if place in cells else arg for place, arg in enumerate(args)]
        return function(*inputs, **kwargs)
