"""The tape: the operators whose results are not computed in full, in the order of the program.

Replaying it gives every lazy tensor the plain loop's values, views and gradient. It calls none of the user's code.
Only lazy tensors hold a tape, so the tape and its copies end with the last of them.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from torch import Tensor

from wavelet._utils._torch.ambient import Ambient, never_compiled
from wavelet.tape.forward import ForwardPass
from wavelet.tape.lazy.parts import KnownPart
from wavelet.tape.lazy.rows import LOCK
from wavelet.tape.operators.arguments import map_arguments
from wavelet.tape.recording.held import SMALL, HeldTensor, LateOperands, hold_shared
from wavelet.tape.recording.layer_count import LayerCount


class Cell:
    """The place of one result on the tape.

    Attributes:
        value: The true tensor, or None until the replay.
        owner: A weak reference to the lazy tensor that stands for it.
        shadow: In an audited forward, torch's result without a graph.
    """

    __slots__ = "owner", "shadow", "value"

    def __init__(self, value: Tensor | None = None) -> None:
        self.value = value
        self.owner: Callable[[], Any] | None = None
        self.shadow: Tensor | None = None

    def fill(self, value: Tensor) -> None:
        """Set the true tensor. What was computed of a live lazy tensor stays its value, so that it has only one."""
        owner = self.owner and self.owner()
        if owner is not None and owner.cell is self:
            part: KnownPart = owner.part
            part.write_into(value)
            self.value = value  # first, since another thread may use the part until it sees this
            owner.part = part.after_replay()
        self.value = value


RECORDED = Cell, HeldTensor
"""What stands for a tensor among the arguments of an entry."""


class TapeEntry(NamedTuple):
    """One call. Its arguments have a `Cell` for each lazy tensor, and a `HeldTensor` for each ordinary one."""

    func: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    ambient: Ambient
    results: Sequence[Cell | None]


class Tape:
    """The recorded operators from a layer that has begun to pack on. Tapes join where their tensors meet.

    Args:
        forward: The forward in which packing began.
        is_recomputation: Whether the tape belongs to the recomputation of a checkpointed block, which only repeats.

    Attributes:
        layers: The calls of layers that a replay would repeat, and that should then pause.
        weight: One large weight that it holds, if possible a trained one, which shows whether there was an update.
    """

    def __init__(self, forward: ForwardPass, *, is_recomputation: bool = False) -> None:
        self.forward = forward
        self.is_recomputation = is_recomputation
        self.is_audited = forward.is_audited and not is_recomputation
        self.entries: deque[TapeEntry] = deque()
        self.layers: list[LayerCount] = []
        self._joined_to: Tape | None = None
        self.weight: HeldTensor | None = None

    def current(self) -> Tape:
        """Return the tape that has this one's entries now."""
        tape = self
        while tape._joined_to is not None:
            tape = tape._joined_to
        return tape

    def join(self, other: Tape) -> None:
        """Take over the entries of another tape, because an operator has operands of both."""
        if other is self:
            return
        self.entries += other.entries
        self.layers += other.layers
        if other.weight is not None:
            self.note_weight(other.weight)
        other.entries = deque()
        other._forget()
        other._joined_to = self

    def hold(self, tensor: Tensor) -> HeldTensor:
        """Keep an ordinary operand as it is now."""
        if tensor.numel() <= SMALL:
            return HeldTensor(tensor)
        held = hold_shared(tensor)
        self.note_weight(held)
        return held

    def live_tensors(self) -> list[Any]:
        """Return the lazy tensors that still stand for results of the entries."""
        cells = [cell for entry in self.entries for cell in entry.results if cell is not None]
        return [tensor for cell in cells if cell.owner is not None and (tensor := cell.owner()) is not None]

    @never_compiled(callees_too=True)
    def replay(self, cause: Any) -> None:
        """Run all entries in plain torch. An entry is removed only once it has run, so a replay can be interrupted."""
        with LOCK:
            if not self.entries:
                return
            while self.entries:
                _run(self.entries[0])
                self.entries.popleft()
            self._count_replay(cause)
            self._forget()

    def _count_replay(self, cause: Any) -> None:
        for layer in self.layers:
            layer.add_replay(pauses=not self.is_recomputation)
        if not self.is_recomputation:
            self.forward.savings.count_replay(cause)

    def _forget(self) -> None:
        self.layers = []
        self.weight = None

    def note_weight(self, held: HeldTensor) -> None:
        """Offer an operand as the tape's ``weight``."""
        has_trained_weight = self.weight is not None and self.weight.tensor.requires_grad
        if not has_trained_weight and held.is_large_weight:
            self.weight = held


def as_results(result: Any) -> Sequence[Any]:
    """Return the results of an operator that has one or several."""
    return result if isinstance(result, (tuple, list)) else (result,)


def _run(entry: TapeEntry) -> None:
    operands = LateOperands()

    def thaw(item: Cell | HeldTensor) -> Tensor | None:
        return item.value if isinstance(item, Cell) else operands.get(item)

    with entry.ambient.restored():
        args, kwargs = map_arguments((entry.args, entry.kwargs), thaw, RECORDED)
        result = entry.func(*args, **kwargs)
        results = as_results(args[0] if result is None else result)  # ``__setitem__`` returns nothing
        operands.update_before_backward(results)
        for cell, value in zip(entry.results, results, strict=True):
            if cell is not None:
                cell.fill(value)
