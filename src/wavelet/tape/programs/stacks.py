"""Finds the repeated blocks of a model, and decides by counts when their programs are worth their cost."""

import math
import weakref
from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

from torch import nn

from wavelet._utils._torch.ambient import is_in_function
from wavelet._utils._torch.autograd import is_in_backward
from wavelet._utils._torch.modules import child_table
from wavelet.tape.forward import ForwardPass, ModelState
from wavelet.tape.hints.learning import layer_of
from wavelet.tape.programs.libraries import has_written_out_gelu
from wavelet.tape.programs.operands import LiveOperands
from wavelet.tape.programs.recordings import Lanes
from wavelet.tape.programs.tracing import Traces


@dataclass
class Patience:
    """How long a run must have been before it pays for each cost. No clock counts, so that a run can be repeated.

    Attributes:
        calls_before_tracing: The calls of a stack. A trace takes a few seconds, and only a test ends this soon.
        calls_with_cache: The same for blocks that fill a cache, of which each needs a trace of its own.
        modules_on_cpu: On a CPU, the calls of modules inside the blocks for each trace. With pretrained models each
            takes 1 to 4 ms on two cores, so a trace of three seconds is then at most 3% of the run so far.
        repeats_of_shape: The calls with one shape, if that needs graphs of its own since it has no padding.
        bytes_before_fusing: The activations that a program has written. Inductor would have spared about three passes
            over them, which at 3 TB/s take as long as the ten seconds or more that it needs.
    """

    calls_before_tracing: int = 20
    calls_with_cache: int = 200
    modules_on_cpu: int = 75_000
    repeats_of_shape: int = 2
    bytes_before_fusing: float = 1e13


PATIENCE = Patience()
_MAX_COUNTED_SHAPES = 1024
_MAX_FALLBACK_SHARE = 0.2
"""The tape's rules more than triple the host's time for a block, which four programs make up for."""
_PAUSE = 200
"""The calls of a stack after which it tries again, so that the slow ones take about a percent of the time."""

_NO_BLOCKS = "the model on the GPU has no repeated blocks"
_NOT_ALLOWED = "a budget or an asynchronous rule rules out programs"
_IN_FUNCTION = "a custom function or a backward calls the model on the GPU"


@contextmanager
def as_long_run(*, fuses: bool = False) -> Iterator[None]:
    """Begin programs at the first call, for a check or a measurement. They are fused either at once or never."""
    before = dict(vars(PATIENCE))
    vars(PATIENCE).update(vars(Patience(0, 0, 0, 0, 0 if fuses else float("inf"))))
    try:
        yield
    finally:
        vars(PATIENCE).update(before)


class Stack:
    """The blocks of one class in one container. It does not refer to them.

    Attributes:
        num_calls: How often a forward has gone through the stack.
    """

    def __init__(self, num_blocks: int) -> None:
        self.num_blocks = num_blocks
        self.num_calls = 0
        self.traces = Traces(num_blocks)
        self.lanes = Lanes()
        self.live_operands = LiveOperands()
        self._shapes: Counter[Hashable] = Counter()
        self._pause_end, self._pause_cause = 0, ""
        self._fallbacks = 0, 0  # the number of a call of the stack, and how many of its blocks have fallen back

    def count_fallback(self) -> bool:
        """Count a block that got packed rows but has no program, and return whether this call has too many."""
        call, count = self._fallbacks
        count = count + 1 if call == self.num_calls else 1
        self._fallbacks = self.num_calls, count
        return count > _MAX_FALLBACK_SHARE * self.num_blocks

    def pause_packing(self, cause: str) -> None:
        """Keep the next calls from packing, because of the blocks that have fallen back."""
        self._pause_end, self._pause_cause = self.num_calls + _PAUSE, cause

    def against_packing(self) -> str:
        """Return why the present call must not begin to pack."""
        is_paused = self.num_calls <= self._pause_end
        return f"packed rows have reached too many blocks without one ({self._pause_cause})" if is_paused else ""

    def has_repeated(self, shape: Hashable) -> bool:
        """Count a call with a shape, and return whether that shape will probably come again."""
        if len(self._shapes) > _MAX_COUNTED_SHAPES:
            self._shapes.clear()
        self._shapes[shape] += 1
        return self._shapes[shape] > PATIENCE.repeats_of_shape


class Place(NamedTuple):
    """Where a block is. ``layer`` identifies it in the tape's hints."""

    block: weakref.ref[nn.Module]
    stack: Stack
    number: int
    layer: Hashable
    has_written_out_gelu: bool


class Stacks:
    """The repeated blocks below the modules that a model's forwards have begun with.

    Attributes:
        places: By the ids of the blocks.
        num_modules: How many modules all blocks have.
        modes: The values of ``training`` with which forwards have begun.
    """

    def __init__(self) -> None:
        self.places: dict[int, Place] = {}
        self.num_modules = 0
        self.modes: set[bool] = set()
        self._has_blocks: weakref.WeakKeyDictionary[nn.Module, bool] = weakref.WeakKeyDictionary()

    def has_blocks(self, root: nn.Module) -> bool:
        """Whether a module holds repeated blocks. It is searched once."""
        if root not in self._has_blocks:
            groups = list(_repeated_blocks(root))
            self._has_blocks[root] = bool(groups)
            for blocks in groups:
                self._add(blocks)
        return self._has_blocks[root]

    def _add(self, blocks: list[nn.Module]) -> None:
        known = self.places.get(id(blocks[0]))
        if known is not None and known.block() is blocks[0]:
            return
        stack = Stack(len(blocks))
        for number, block in enumerate(blocks):
            layer = layer_of(next(block.parameters()))
            self.places[id(block)] = Place(weakref.ref(block), stack, number, layer, has_written_out_gelu(block))
            self.num_modules += len(list(block.modules()))


def _repeated_blocks(module: nn.Module) -> Iterator[list[nn.Module]]:
    """Yield the outermost groups of modules of one class in one list that have layers with weights."""
    children = list(dict.fromkeys(child for child in child_table(module).values() if child is not None))
    groups: dict[type, list[nn.Module]] = {}
    if isinstance(module, (nn.ModuleList, nn.Sequential)):
        for child in children:
            is_called = not isinstance(child, (nn.ModuleList, nn.ModuleDict))
            # A plain sequence of blocks, such as a stage, has no forward of its own that would repeat.
            is_block = is_called and child_table(child) and next(child.parameters(), None) is not None
            if is_block and not (type(child) is nn.Sequential and any(_repeated_blocks(child))):
                groups.setdefault(type(child), []).append(child)
    repeated = [blocks for blocks in groups.values() if len(blocks) > 1]
    yield from repeated
    for child in children:
        if not any(child in blocks for blocks in repeated):
            yield from _repeated_blocks(child)


def stacks_of(model: ModelState) -> Stacks:
    """Return a model's stacks."""
    stacks: Any = model.stacks or Stacks()
    model.stacks = stacks
    return stacks  # type: ignore[no-any-return]


def against_programs(model: ModelState, root: nn.Module) -> str:
    """Return why a forward can have no programs."""
    if not model.allows_programs:
        return _NOT_ALLOWED
    # A reentrant checkpoint must draw the same dropout masks in its forward and in its backward.
    if is_in_function() or is_in_backward():
        return _IN_FUNCTION
    return "" if stacks_of(model).has_blocks(root) else _NO_BLOCKS


def is_due_on_cpu(forward: ForwardPass, root: nn.Module) -> bool:
    """Whether a model on a CPU has packed for long enough to repay a trace.

    Only the hints count, which an engine saves, so a resumed run begins its programs where it would have.
    """
    if not forward.experience.needing_all_rows or against_programs(forward.model, root):
        return False
    return num_repaid_traces(forward) >= 1


def num_repaid_traces(forward: ForwardPass) -> float:
    """Return how many traces of a stack are a small part of the time for which a model has run on a CPU."""
    num_calls = forward.number * stacks_of(forward.model).num_modules
    return num_calls // PATIENCE.modules_on_cpu if PATIENCE.modules_on_cpu else math.inf


def may_have_attention_dropout(model: ModelState, root: nn.Module) -> bool:
    """Whether a forward must watch for attention with dropout. The first one in each mode finds that out."""
    modes = stacks_of(model).modes
    is_first = root.training not in modes
    modes.add(root.training)
    return is_first or model.has_attention_dropout
