"""Watches a forward's operators for what neither its graph nor a snapshot of its modules shows afterwards.

1. A write to a parameter or to a tensor that the loss function holds, also through ``.data``, a view or NumPy. The
   old values are kept, so that it can be undone.
2. A backward inside the loss function, and a look at a parameter's ``.grad``.
3. The kinds of operator that rank, reorder, slide a window or count positions from the end, whether or not they have a
   gradient.
4. Which of torch's functions it calls at all, from where, in which grad mode, and whether a slice cuts anything. All
   that a line changes when it runs for the first time can be undone: any tensor, a generator, and the modules whose
   methods have called it.

The observer is a function mode. Where the fast path's own mode is on, that mode reports to the observer instead, since
each mode adds a few microseconds to every operator.

For example, MoCo's loss runs ``key.data.mul_(0.99)`` for each parameter of its key encoder. If the attempt is then
abandoned, `OperatorObserver.undo` restores them, and the repetition applies the momentum once, as the plain loop does.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cached_property
from numbers import Integral
from types import CodeType, FrameType
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.modules import is_converting_module
from wavelet._utils._torch.tensors import storage_id
from wavelet._utils.blame import delegate
from wavelet.decisions.refusal import OWN_BACKWARD, Refusal, Refused
from wavelet.model.module_contents import Withheld
from wavelet.model.program import Call, Program, describe_call, passes_calls_on
from wavelet.model.writes import WRITERS, as_sequence, as_tuple, has_own_storage, written_by
from wavelet.safety.checks.arrangements import KIND_OF_FUNCTION
from wavelet.safety.state.saved_state import SavedState
from wavelet.safety.state.snapshot import WriteLog

BeforeCall = Callable[[Any, Any, dict[str, Any]], None]
"""Takes a function of torch, and its positional and named arguments."""

BACKWARDS = frozenset({Tensor.backward, torch.autograd.backward, torch.autograd.grad})
_FROM_END = "negative positions"
"""Trimming moves the end. A check allows them if they mean the last real token, and not, say, a missing marker."""
_CUTTING_SLICE = "a slice that cuts"
_local = threading.local()


_ALIASES = frozenset({Tensor.data.__get__, Tensor.detach, torch.detach})  # type: ignore[attr-defined]
"""Through these a loss writes to a parameter of a module that it has not yet called, such as a momentum encoder."""
_ASSIGN_DATA = Tensor.data.__set__  # type: ignore[attr-defined]
_GET_GRADIENT = Tensor.grad.__get__  # type: ignore[union-attr]
_TO_NUMPY = frozenset({Tensor.numpy, Tensor.__array__})
_LEAD_TO_WRITES = WRITERS | _ALIASES | _TO_NUMPY | {_ASSIGN_DATA}
_LOOKED_INTO = _LEAD_TO_WRITES | BACKWARDS | {*KIND_OF_FUNCTION, Tensor.__getitem__, _GET_GRADIENT}
"""The functions whose arguments matter, beside any call with ``out=`` or ``inplace=True``."""


def report(func: Any, args: Any, kwargs: dict[str, Any]) -> None:
    """Show a call to the observer of this thread's forward, if there is one. Only a mode's own method may call this."""
    observer = getattr(_local, "observer", None)
    if observer is None:
        return
    if observer.before_call is not None:
        observer.ask(func, args, kwargs)
    if func in _LEAD_TO_WRITES or "out" in kwargs or kwargs.get("inplace"):
        _drain_engines_of([*args[:1], *kwargs.values()])
    frame = sys._getframe(1).f_back
    grad_mode = torch.is_grad_enabled(), torch.is_inference_mode_enabled()
    site = frame and (func, id(frame.f_code), frame.f_lasti, grad_mode)
    if site not in observer.settled_sites:  # each layer repeats the calls of the first
        observer.note_site(site, frame, func, args, kwargs)
    if func in _LOOKED_INTO or "out" in kwargs or kwargs.get("inplace"):
        with without_modes():
            observer.see(func, args, kwargs)


def _drain_engines_of(arguments: list[Any]) -> None:
    """Start the drains that a call is about to trigger, since a withheld tensor has no values to save for undoing."""
    for argument in arguments:
        for tensor in as_sequence(argument):
            if isinstance(tensor, Withheld):
                delegate(tensor.drain_engine)


def allows_function_mode(modules: Iterable[nn.Module]) -> bool:
    """Whether these modules compute the same under a function mode.

    Without one, torch's ``TransformerEncoder`` returns zeros at the padding in evaluation. With one it does not.
    """
    return not any(isinstance(module, nn.TransformerEncoder) and not module.training for module in modules)


class OperatorObserver:
    """Watches the forwards of one attempt or measurement.

    Args:
        saved: The modules and the objects from before the forwards, whose tensors are watched. It gets the modules
            that those objects hold, and the log of the writes.
        allows_backward: False interrupts a backward inside the loss, before it has changed any gradient.
        program: The calls that earlier forwards of this kind of batch have made. Any other call will make the engine
            abandon the attempt, so all its effects are kept undoable. With None, no call counts as new.
        before_call: Sees each call first, and may wait or raise `Refused`.

    Attributes:
        written: The name of the first parameter that was written, or an empty string.
        has_assigned: Whether a line that runs for the first time has replaced the ``.data`` of a tensor.
        swaps_data: Whether any line has replaced the ``.data`` of a tensor that is no activation, if only for a while.
        reads_gradient: Whether the forward has looked at the ``.grad`` of a parameter.
        writes_through_numpy: Whether the forward has changed a parameter through NumPy, which a check could not undo.
        kinds: The kinds of the called operators that rank, reorder, slide a window or count from the end.
        calls, new_calls: All calls of torch's functions, and the calls that ``program`` lacks.
        settled_sites: The call sites that can show nothing further. Holding their code keeps its id unique.
    """

    def __init__(
        self,
        saved: SavedState,
        *,
        allows_backward: bool = True,
        program: Program | None = None,
        before_call: BeforeCall | None = None,
    ) -> None:
        self.before_call = before_call
        self._state = saved.modules
        self._loss_state = saved.loss_state
        self._state.add_all(self._loss_state.modules)
        saved.add_write_log(self.undo)
        self._allows_backward = allows_backward
        self._program = program
        self._log = WriteLog()
        self._undo = ExitStack()
        self._refusal: Refusal | None = None
        # The parameters that the forward has touched, by the ids of their storages. Holding them keeps the ids unique.
        self._parameters: dict[int | None, Tensor] = {}
        self._with_numpy: list[tuple[Tensor, Tensor]] = []  # parameters that NumPy may write to, each with a copy
        self.written = ""
        self.has_assigned = False
        self.swaps_data = False
        self.reads_gradient = False
        self.writes_through_numpy = False
        self.kinds: set[str] = set()
        self.calls: set[Call | None] = set()
        self.new_calls: set[Call | None] = set()
        self.settled_sites: dict[Any, CodeType] = {}

    @contextmanager
    def forward(self, *, has_mode: bool = False) -> Iterator[None]:
        """Observe a call of the loss function. With ``has_mode``, the fast path's function mode reports the calls."""
        needs_mode = not has_mode and allows_function_mode(self._state.modules)
        outer = getattr(_local, "observer", None)
        _local.observer = self
        try:
            with self._log.watching(), _Reporting() if needs_mode else nullcontext():
                yield
        finally:
            _local.observer = outer
        while self._with_numpy:
            alias, before = self._with_numpy.pop()
            if not torch.equal(alias, before):
                self.writes_through_numpy = True
                self._save(alias)
        if self._refusal is not None:  # the loss function has caught the exception
            raise Refused(*self._refusal)

    def ask(self, func: Any, args: Any, kwargs: dict[str, Any]) -> None:
        """Show a call to ``before_call``."""
        assert self.before_call is not None
        try:
            self.before_call(func, args, kwargs)
        except Refused as error:
            self._refusal = error.refusal
            raise

    def see(self, func: Any, args: Any, kwargs: dict[str, Any]) -> None:
        """Take note of a call that is about to run."""
        if func in KIND_OF_FUNCTION:
            self.kinds.add(KIND_OF_FUNCTION[func])
        elif func is Tensor.__getitem__:
            if _counts_from_end(*args):
                self.kinds.add(_FROM_END)
        elif func in BACKWARDS and not self._allows_backward:
            self._refusal = OWN_BACKWARD
            raise Refused(*OWN_BACKWARD)
        elif func in _ALIASES and args:
            self._note_parameter(args[0])
        elif func == _ASSIGN_DATA:
            self.swaps_data |= args[0].grad_fn is None and not is_converting_module()
        elif func == _GET_GRADIENT:
            self.reads_gradient |= isinstance(args[0], nn.Parameter) and not is_converting_module()
        elif func in _TO_NUMPY and has_own_storage(args[0]) and self._is_parameter(storage_id(args[0])):
            self._log.save(args[0])
            self._with_numpy.append((args[0].data, args[0].data.clone()))
        for tensor in written_by(func, args, kwargs):
            self._save(tensor)

    def note_site(self, site: Any, frame: FrameType | None, func: Any, args: Any, kwargs: dict[str, Any]) -> None:
        """Record which function ``frame`` calls, and where. Settle its ``site`` if a repeat would add nothing."""
        call = describe_call(func, frame)
        if call not in self.calls:
            self._note_call(call)
        is_slice = call is not None and func is Tensor.__getitem__
        if is_slice:
            self._note_slice(call, *args)
        if call in self.new_calls:
            with without_modes():
                self._prepare_undo(func, args, kwargs)
        elif frame is not None and not is_slice and not passes_calls_on(frame):
            self.settled_sites[site] = frame.f_code

    def _note_call(self, call: Call | None) -> None:
        """Take note of the first call from a line. If it is new, so may be the modules whose methods are running."""
        self.calls.add(call)
        if self._program is not None and call is not None and not self._program.knows(call):
            self.new_calls.add(call)
            with without_modes():
                self._state.add_callers()

    def _note_slice(self, call: Any, values: Tensor, index: Any) -> None:
        """Count a slice as another call once it leaves anything out, as ``ids[:, -512:]`` does only for long texts."""
        _, mode, file, line = call
        cutting = _CUTTING_SLICE, mode, file, line
        if cutting not in self.calls and any(map(_has_bounds, as_tuple(index))):
            with without_modes():
                if _cuts(values, index):
                    self.calls.add(cutting)

    def _prepare_undo(self, func: Any, args: Any, kwargs: dict[str, Any]) -> None:
        """Keep whatever a new line is about to change, since no check has shown that it changes nothing."""
        if (generator := kwargs.get("generator")) is not None:
            self._undo.callback(generator.set_state, generator.get_state())
        if func == _ASSIGN_DATA and args[0].grad_fn is None:
            self._undo.callback(setattr, args[0], "data", args[0].data)
            self.has_assigned = True
        for tensor in written_by(func, args, kwargs):
            if tensor.grad_fn is None:  # the others are activations
                self._log.save(tensor)

    def undo(self) -> bool:
        """Restore what was written and all that new lines have changed. Return whether a module may be affected."""
        self._log.undo()
        self._undo.close()
        return bool(self.written or self.new_calls)

    def _save(self, tensor: Tensor) -> None:
        self._note_parameter(tensor)
        key = storage_id(tensor)
        if self._is_parameter(key):
            self.written = self.written or self._parameter_names.get(key, "a parameter outside the model")
            self._log.save(tensor)
        elif self._loss_state.holds(key):
            self._log.save(tensor)

    def _is_parameter(self, storage: int | None) -> bool:
        return storage in self._parameters or storage in self._parameter_names

    def _note_parameter(self, value: Any) -> None:
        if type(value) is nn.Parameter and has_own_storage(value):
            self._parameters[storage_id(value)] = value

    @cached_property
    def _parameter_names(self) -> dict[int | None, str]:
        """The name of each parameter, by the id of its storage."""
        named = self._state.named_parameters()
        return {storage_id(parameter): name for name, parameter in named if has_own_storage(parameter)}


class _Reporting(TorchFunctionMode):
    """Reports calls, and changes none."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if torch.compiler.is_compiling():  # the compiler traces this method, and must find nothing but the call
            return func(*args, **kwargs)
        report(func, args, kwargs)
        return delegate(func, *args, **kwargs)


def _cuts(values: Tensor, index: Any) -> bool:
    """Whether a slice with a bound in ``values[index]`` is shorter than its dimension."""
    entries = [entry for entry in as_tuple(index) if entry is not None]
    if values.is_nested:
        return False
    dim = 0
    for position, entry in enumerate(entries):
        if entry is Ellipsis:
            dim = values.dim() - (len(entries) - position)  # the last dimension that the ellipsis covers
        elif _has_bounds(entry) and 0 <= dim < values.dim() and _is_shorter(entry, values.size(dim)):
            return True
        is_mask = isinstance(entry, Tensor) and entry.dtype == torch.bool
        dim += entry.dim() if is_mask else 1
    return False


def _has_bounds(entry: Any) -> bool:
    """Whether an index is a slice with a Python number as a bound. Reading a tensor would wait for the GPU."""
    if type(entry) is not slice or (entry.start is None and entry.stop is None):
        return False
    return all(bound is None or isinstance(bound, Integral) for bound in (entry.start, entry.stop))


def _is_shorter(part: slice, size: int) -> bool:
    return len(range(size)[part.start : part.stop]) < size


def _counts_from_end(values: Tensor, index: Any) -> bool:
    """Whether ``values[rows, positions]`` has a negative position. On a GPU the host would have to wait to know."""
    if type(index) is not tuple or len(index) < 2 or not values.is_floating_point():
        return False
    positions = index[1]
    is_readable = has_own_storage(positions) and positions.is_cpu and not positions.is_floating_point()
    return is_readable and bool((positions < 0).any())
