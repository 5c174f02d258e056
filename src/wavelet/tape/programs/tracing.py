"""Asks Dynamo which program a call of a block is, and traces the block if there is none yet.

Dynamo gets a dense *stand-in* without values for each lazy tensor. If its guards hold, it calls our back end in the
place of the block's operators, and then repeats the block's side effects on what that returns.
"""

import gc
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, fx, nn

from wavelet._utils._torch import dynamo
from wavelet._utils._torch.modules import is_cache
from wavelet.tape.lazy.strides import CONTIGUOUS
from wavelet.tape.lazy.substitute import Substitute
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.operators.arguments import map_arguments
from wavelet.tape.programs.libraries import MADE_FOR_COMPILING
from wavelet.tape.programs.program import Program
from wavelet.tape.programs.refusals import NoProgramError

Execute = Callable[[Program, list[Tensor], list[Tensor]], Sequence[Tensor]]
"""Takes a program, its inputs, which may be lazy, and its weights. It returns the outputs."""
_Mode = tuple[bool, bool]
"""Whether a block is in training mode, and whether it records a graph."""

_MAX_TRACES = 16
"""For each mode of a stack. Each dtype, kind of mask and kind of block needs one. With a cache, each block does too."""
_MAX_FAILURES = 2
"""One block may fail for a hook of its own. After a second, the others are not tried in that mode."""
_MAX_CAUSE = 120
TOO_EARLY = "programs begin only in a longer run"
_NEEDS_ANOTHER = "the block needs another trace, which comes only in a longer run"
_CHANGES = "the block changes from call to call"
_KEEPS_INPUT = "the block, or a hook inside it, keeps its input"
_NO_COMPILER = "the compiler is turned off"


class BlockCall(NamedTuple):
    """A call of a block's ``method``, or of its forward if that is None."""

    block: nn.Module
    method: Callable[..., Any] | None
    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    @property
    def has_cache(self) -> bool:
        """Whether the block gets a cache of keys and values."""
        return any(is_cache(argument.__class__) for argument in (*self.args, *self.kwargs.values()))

    def run_plainly(self) -> Any:
        """Run the block's own Python."""
        forward = self.block.forward if self.method is None else partial(self.method, self.block)
        return forward(*self.args, **self.kwargs)


class _Running(threading.local):
    """The call whose guards this thread is checking: what executes it, and the lazy tensor of each stand-in's id."""

    execute: Execute | None = None
    lazies: dict[int, LazyTensor]


_running = _Running()


class _TracedError(Exception):
    """Ends a call that was only traced, before Dynamo repeats its side effects."""


class Traces:
    """The programs of one stack's blocks."""

    def __init__(self, num_blocks: int) -> None:
        self._guarded: dynamo.GuardedForward | None = None
        self._num_blocks = num_blocks
        self._num_traces: Counter[_Mode] = Counter()
        self._forwards: dict[type[nn.Module], Any] = {}  # as they were traced, since Dynamo has no guard for torch's
        self._programs: dict[Hashable, Program] = {}
        self._failures: dict[_Mode, dict[int, str]] = {}

    def refusal(self, block: nn.Module, number: int) -> str:
        """Return why a block has no program in its present mode, if that is known."""
        failures = self._failures.get(_mode_of(block), {})
        if number not in failures and len(failures) >= _MAX_FAILURES:
            return next(iter(failures.values()))
        return failures.get(number, "")

    def call(self, call: BlockCall, number: int, execute: Execute, num_repaid: float) -> Any:
        """Return the result of a block's forward, whose operators ``execute`` runs.

        It is traced only while its mode has had fewer traces than ``num_repaid``.

        Raises:
            NoProgramError: Nothing has run, since there is no program or ``execute`` has refused it.
        """
        if any(kind.forward is not traced for kind, traced in self._forwards.items()):
            self._guarded = None
            self._forwards.clear()
        result = self._call_traced(call, number, execute)
        if result is dynamo.MISS:
            if (num_traces := self._num_traces[_mode_of(call.block)]) >= num_repaid:
                raise NoProgramError(_NEEDS_ANOTHER if num_traces else TOO_EARLY)
            if not dynamo.may_compile():
                raise NoProgramError(_NO_COMPILER)
            cause = self._trace(call)
            result = dynamo.MISS if cause else self._call_traced(call, number, execute)
            if result is dynamo.MISS:
                self._refuse(call.block, number, cause or _CHANGES)
                raise NoProgramError(cause or _CHANGES)
        return result

    def _refuse(self, block: nn.Module, number: int, cause: str) -> None:
        self._failures.setdefault(_mode_of(block), {})[number] = cause

    def _call_traced(self, call: BlockCall, number: int, execute: Execute) -> Any:
        if self._guarded is None:
            return dynamo.MISS
        stand_ins: dict[int, Tensor] = {}
        _running.execute, _running.lazies = execute, {}
        try:
            result = self._guarded.run(*map_arguments(call, partial(_stand_in, stand_ins), Substitute))
            result = map_arguments(result, lambda tensor: _running.lazies.get(id(tensor), tensor), Tensor)
            watched = [(weakref.ref(dense), _running.lazies[id(dense)]) for dense in stand_ins.values()]
        finally:
            _running.execute, _running.lazies = None, {}
        stand_ins.clear()
        if any(reference() is not None for reference, _ in watched):
            gc.collect()  # the traceback of an error that was handled may still have them
        for reference, lazy in watched:
            if (kept := reference()) is not None:  # it must not stay without its values
                kept.requires_grad_(False).copy_(lazy.plain(_KEEPS_INPUT))
                self._refuse(call.block, number, _KEEPS_INPUT)
        return result

    def _trace(self, call: BlockCall) -> str:
        """Trace a block without running it, and return why that has failed."""
        mode = _mode_of(call.block)
        if self._num_traces[mode] >= _MAX_TRACES + (self._num_blocks if call.has_cache else 0):
            return _CHANGES
        self._num_traces[mode] += 1
        self._forwards |= {type(module): type(module).forward for module in call.block.modules()}
        self._guarded = self._guarded or dynamo.GuardedForward()
        probes: dict[int, Tensor] = {}
        call = map_arguments(call, partial(_probe, probes), Tensor)
        _mark_batch_sizes(list(probes.values()))
        backend = _Backend([id(probe) for probe in probes.values()], self._programs, fills_cache=call.has_cache)
        try:
            self._guarded.trace(backend, backend.askers, *call)
        except _TracedError:
            return ""
        except Exception as error:
            headline = " ".join(str(error).split("\n")[0].split())[:_MAX_CAUSE]
            return backend.refusal or f"Dynamo cannot trace the block ({headline})"
        return "the block has no operators"


def _mode_of(block: nn.Module) -> _Mode:
    return block.training, torch.is_grad_enabled()


class _Backend:
    """Dynamo's back end for one trace.

    Attributes:
        askers: The packages whose code in the block asks whether it is being compiled.
        refusal: Why the graph is no program, since Dynamo wraps that error.
    """

    def __init__(self, input_ids: list[int], programs: dict[Hashable, Program], *, fills_cache: bool) -> None:
        self._input_ids, self._programs, self._fills_cache = input_ids, programs, fills_cache
        self.askers: set[str] = set()
        self.refusal = ""

    def __call__(self, graph: fx.GraphModule, examples: Any) -> Callable[..., Any]:
        try:
            program = self._program_of(graph, examples)
        except NoProgramError as error:
            self.refusal = str(error)
            raise
        return partial(_execute, self._programs.setdefault(program.structure(), program))

    def _program_of(self, graph: fx.GraphModule, examples: Any) -> Program:
        place_of = {id(example): place for place, example in enumerate(examples)}
        if self._input_ids[0] not in place_of:
            raise NoProgramError("the block does not compute with its first tensor")
        if dynamo.draws_in_python():
            raise NoProgramError("the block draws from Python's random generator")
        if not self.askers <= MADE_FOR_COMPILING:
            raise NoProgramError("the block asks whether it is being compiled")
        for package, stores_tensor in dynamo.changes():
            is_of_cache = self._fills_cache and package == "transformers"
            if package not in MADE_FOR_COMPILING or (stores_tensor and not is_of_cache):
                raise NoProgramError("the block, or a hook inside it, stores a value")
        program = Program(graph, [place_of[key] for key in self._input_ids if key in place_of])
        # A single node could not tell the gradient of what was computed on the way. Asking for a cache's is an error.
        if program.intermediates and not self._fills_cache:
            raise NoProgramError("the block returns an intermediate result")
        return program


def _execute(program: Program, *arguments: Any) -> Sequence[Tensor]:
    if _running.execute is None:
        raise _TracedError
    inputs = [_running.lazies.get(id(arguments[place]), arguments[place]) for place in program.input_places]
    weights = [arguments[place] for place in program.weight_places]
    if not {*map(type, weights)} <= {Tensor, nn.Parameter} or not {*map(type, inputs)} <= {Tensor, LazyTensor}:
        raise NoProgramError("a weight or an input is a subclass of Tensor")
    return _running.execute(program, inputs, weights)


def _stand_in(stand_ins: dict[int, Tensor], tensor: Substitute) -> Tensor:
    if type(tensor) is not LazyTensor or tensor.cell.value is not None:
        return tensor.plain("a repeated block")
    if id(tensor) not in stand_ins:
        stand_ins[id(tensor)] = dense = _dense_like(tensor)
        _running.lazies[id(dense)] = tensor
    return stand_ins[id(tensor)]


def _dense_like(lazy: LazyTensor) -> Tensor:
    part, like = lazy.part, lazy.part.like
    if part.strides != CONTIGUOUS:
        raise NoProgramError("the block gets a view of packed rows")
    return torch.empty(part.shape, dtype=like.dtype, device=like.device, requires_grad=like.requires_grad)


def _probe(probes: dict[int, Tensor], tensor: Tensor) -> Tensor:
    """Return an alias on which sizes can be marked, so that the user's tensor keeps no mark."""
    if id(tensor) not in probes:
        if type(tensor) is LazyTensor and tensor.cell.value is None:
            probes[id(tensor)] = _dense_like(tensor)
        else:
            plain = tensor.plain("a repeated block") if isinstance(tensor, Substitute) else tensor
            if type(plain) is not Tensor:  # a parameter counts as a weight
                return plain
            probes[id(tensor)] = plain.detach().requires_grad_(plain.requires_grad)
    return probes[id(tensor)]


def _mark_batch_sizes(tensors: Sequence[Tensor]) -> None:
    """Mark the sizes that look like the first tensor's samples and positions. A wrong mark does no harm."""
    lead = tensors[0]
    for tensor in tensors:
        for dim, size in enumerate(tensor.shape):
            is_length = lead.dim() == 3 and size == lead.size(1) and not (tensor is lead and dim == 2)
            if is_length or (dim == 0 and size == len(lead)):
                dynamo.mark_as_varying(tensor, dim)
