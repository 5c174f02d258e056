"""One call of an operator on lazy tensors: what its rules may ask, and how their answer goes on the tape."""

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.ambient import Ambient
from wavelet._utils._torch.autograd import StopRecomputationError
from wavelet._utils._torch.tensors import is_ordinary_class
from wavelet.tape.auditing.shadows import audit_entry
from wavelet.tape.errors import AuditError, LazyTensorError
from wavelet.tape.forward import ForwardPass, here
from wavelet.tape.lazy.parts import KnownPart, Marked, Packed
from wavelet.tape.lazy.rows import Compute, LazyRows
from wavelet.tape.lazy.strides import CONTIGUOUS, Strides, has_usual_order, laid_out, strides_of
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.operators.arguments import CONSTANTS, map_arguments
from wavelet.tape.recording.held import HeldTensor
from wavelet.tape.recording.layer_count import LayerCount
from wavelet.tape.recording.tape import Cell, Tape, TapeEntry


class OperatorCall:
    """One call of an operator on lazy tensors, as its rules see it.

    Attributes:
        func, args, kwargs: The call.
        name: The operator's name, without the underscores of a Python operator.
        lazies: The lazy tensors among the arguments.
        is_usual: Whether all other arguments are ordinary dense tensors, or cannot change.
        tape: The tape that gets the call.
    """

    __slots__ = "_base", "_held", "_replay", "args", "func", "is_usual", "kwargs", "lazies", "name", "tape"

    def __init__(self, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any], tape: Tape) -> None:
        self.func, self.args, self.kwargs = func, args, kwargs
        self.name: str = getattr(func, "__name__", "").strip("_")
        self.lazies: list[LazyTensor] = []
        self.is_usual = kwargs.get("out") is None
        map_arguments((args, kwargs) if kwargs else args, self._examine, object)
        self.tape = tape.current()
        self._held: dict[int, HeldTensor] = {}
        self._base: LazyTensor | None = None
        self._replay: tuple[Any, tuple[Any, ...], dict[str, Any]] | None = None

    @property
    def forward(self) -> ForwardPass:
        """The forward whose options and counts apply: the running one, or else the one that has made the operands."""
        return here.forward or self.tape.forward

    @property
    def has_settled_operand(self) -> bool:
        """Whether a lazy argument has its true value already."""
        for lazy in self.lazies:  # noqa: SIM110  (each operator asks twice, and a generator takes three times as long)
            if lazy.cell.value is not None:
                return True
        return False

    @property
    def may_be_alias(self) -> bool:
        """Whether a rule has called `may_alias`."""
        return self._base is not None

    def strides_of_copy(self) -> Strides:
        """Return the strides of a new tensor whose layout may follow the lazy operands' in unmodelled ways."""
        return CONTIGUOUS if all(has_usual_order(*geometry_of(lazy)) for lazy in self.lazies) else None

    def hold(self, tensor: Tensor) -> HeldTensor:
        """Keep an ordinary operand as it is now."""
        if id(tensor) not in self._held:
            self._held[id(tensor)] = self.tape.hold(tensor)
        return self._held[id(tensor)]

    def rows(self, compute: Compute, *operands: Any, waits: bool = False, role: Any = None) -> LazyRows:
        """Apply ``compute`` to some rows and other operands, now or when its rows are needed."""
        return LazyRows.of(compute, operands, self.hold, waits=waits, role=role)

    def count_layer(self, layer: Hashable, num_tokens: int, work_per_token: int) -> LayerCount:
        """Declare that the call is a layer, which a replay would repeat. `LayerCount` explains the arguments."""
        count = LayerCount(self.forward, layer, num_tokens, work_per_token)
        self.tape.layers.append(count)
        return count

    def may_alias(self, base: LazyTensor) -> None:
        """Declare that torch's result may share its memory with an operand."""
        self._base = base

    def replay_as(self, func: Any, *args: Any, **kwargs: Any) -> None:
        """Put another call on the tape, which gives the same result whenever it runs."""
        self._replay = func, args, kwargs

    def answer(self, rules: Iterable[Callable[..., Any]]) -> Any:
        """Return the answer of the first rule that is sure, or None."""
        for candidate in rules:
            try:
                answer = candidate(self, *self.args, **self.kwargs)
            except StopRecomputationError, LazyTensorError, AuditError:
                raise
            except Exception:  # torch takes the call, and raises its own error if the call is invalid
                answer = None
            if answer is not None:
                return None if self.has_settled_operand else answer  # another thread may have replayed the tape
            self._base = self._replay = None
        return None

    def result(self, answer: Any) -> Any:
        """Turn a rule's answer into tensors, and put the call on the tape if one of them is lazy."""
        if type(answer) is Packed or type(answer) is Marked:
            result = self._tensor_for(answer)
            self._record((result,))
            return result
        if isinstance(answer, (tuple, list)):
            results = [self._tensor_for(item) if isinstance(item, (Packed, Marked)) else item for item in answer]
            if self._base is not None and self._base.aliases is not None:
                self._base.aliases.may_be_written = False
            self._record(results)
            return type(answer)(results)
        if type(answer) is Tensor:
            self._record((answer,))
        return answer

    def write(self, part: KnownPart, computed_by: OperatorCall) -> None:
        """Give the first argument a new value, which another call has computed, and put this call on the tape."""
        self._held = computed_by._held
        if computed_by._replay is not None:
            func, args, kwargs = computed_by._replay
            self.replay_as(_in_place, func, *args, **kwargs)
        cell = Cell()
        entry = self._entry([cell])
        self.args[0].become(part, self.tape, cell)
        self._append(entry, self.args[:1])

    def _examine(self, value: Any) -> Any:
        kind: type = type(value)
        if kind is LazyTensor:
            self.lazies.append(value)
        elif kind is Tensor or is_ordinary_class(kind):
            if value.layout is not torch.strided or value.is_nested:
                self.is_usual = False
        elif kind is not slice or not {type(value.start), type(value.stop), type(value.step)} <= CONSTANTS:
            self.is_usual = False
        return value

    def _tensor_for(self, part: KnownPart) -> Tensor:
        if type(part) is Marked and part.is_known and not part.stays_lazy:
            is_new_tensor = self._base is None and part.strides is not None
            if is_new_tensor:
                return laid_out(part.values, part.strides)
        lazy = LazyTensor.of(part, self.tape)
        if self._base is not None:
            lazy.alias(self._base)
        return lazy

    def _record(self, results: Sequence[Any]) -> None:
        cells = [result.cell if type(result) is LazyTensor else None for result in results]
        if any(cells):
            self._append(self._entry(cells), results)
        elif self.tape.is_audited:
            audit_entry(self.func, self._entry(cells), results)

    def _append(self, entry: TapeEntry, results: Sequence[Any]) -> None:
        for lazy in self.lazies:
            if lazy.tape is not self.tape:
                self.tape.join(lazy.tape.current())
        self.tape.entries.append(entry)
        if self.tape.is_audited:
            audit_entry(self.func, entry, results)

    def _entry(self, cells: Sequence[Cell | None]) -> TapeEntry:
        func, args, kwargs = self._replay or (self.func, self.args, self.kwargs)
        frozen_args = map_arguments(args, self._frozen, Tensor, copies=True)
        frozen_kwargs = map_arguments(kwargs, self._frozen, Tensor, copies=True) if kwargs else kwargs
        return TapeEntry(func, frozen_args, frozen_kwargs, Ambient.now(), cells)

    def _frozen(self, tensor: Tensor) -> Cell | HeldTensor:
        """Return an operand as the tape keeps it."""
        return tensor.cell if type(tensor) is LazyTensor else self.hold(tensor)


def _in_place(func: Any, target: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """Write an operator's result to its first argument, which so keeps its strides."""
    return target.copy_(func(target, *args, **kwargs))


def geometry_of(tensor: Tensor) -> tuple[torch.Size, Strides]:
    """Return the shape and the strides that a lazy or ordinary tensor has in the plain loop."""
    if type(tensor) is LazyTensor:
        return tensor.part.shape, tensor.part.strides
    return tensor.shape, strides_of(tensor)
