"""Cuts a model into blocks, the consecutive parts of its forward, from the module calls recorded in one step."""

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import nn

from wavelet.budget.edges import WatchedForwards
from wavelet.budget.heap import Mark, depth_first, record_heap
from wavelet.waves.progress_events import Watcher

_FORWARD_DONE = "forward_done"


@dataclass
class Call:
    """One call of a module in a forward.

    Args:
        name: The module's name in ``named_modules``; empty for the outermost call, which is the loss function's.
        started: The bytes allocated when the call started.
        ended: The bytes allocated when the call ended.
        is_only: Whether the module is called just once in the whole step, backward included.
        children: The nested calls, in order.
    """

    name: str
    started: int
    ended: int = 0
    is_only: bool = True
    children: list[Call] = field(default_factory=list)


class CallRecorder(Watcher):
    """Records the module calls of a forward. Run the step inside `recording`, and then read `tree`."""

    def __init__(self, model: nn.Module, device: torch.device) -> None:
        self._model = model
        self._heap = record_heap(device)

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Wrap the whole step."""
        forwards = WatchedForwards()
        for name, module in self._model.named_modules():
            forwards.watch(module, partial(self._before, name), partial(self._heap.mark, f">{name}"))
        try:
            with self._heap:
                yield
        finally:
            forwards.remove()

    def _before(self, name: str, _inputs: object, _named: object) -> None:
        self._heap.mark(f"<{name}")

    def forward_done(self) -> None:
        self._heap.mark(_FORWARD_DONE)

    def tree(self) -> Call:
        """Return the outermost call, with all others nested in it."""
        return _tree(self._heap.marks)


def _tree(marks: list[Mark]) -> Call:
    counts = Counter(mark.name[1:] for mark in marks if mark.name.startswith("<"))
    root = Call("", 0)
    path = [root]
    for mark in marks:
        if mark.name == _FORWARD_DONE:
            root.ended = mark.held
            break
        if mark.name.startswith("<"):
            call = Call(mark.name[1:], mark.held, is_only=counts[mark.name[1:]] == 1)
            path[-1].children.append(call)
            path.append(call)
        else:
            path.pop().ended = mark.held
    return root


BLOCKS = 24
"""The target number of blocks. With at most 1/BLOCKS of the activations in each, waits are fine-grained enough."""


@dataclass(frozen=True)
class ModelBlock:
    """A part of the forward, from the call of a module to the start of the next block.

    Args:
        module: The name of the module whose call starts it; None for the first block, which starts with the forward.
        saved: The bytes that the block saves for the backward.
    """

    module: str | None
    saved: int


def find_blocks(forward: Call) -> list[ModelBlock]:
    """Divide a recorded forward into blocks of similar activation memory.

    A block can start only at a module that is called once per step, so loops, shared modules and checkpointed code lie
    inside one block. Work before the first call belongs to the first block. Work between calls, and the loss, belong to
    the preceding block.
    """
    limit = max(forward.ended, 1) / BLOCKS
    starts = [("", 0), *((call.name, call.started) for call in _starts(forward, limit))]
    ends = [started for _, started in starts[1:]] + [forward.ended]
    blocks: list[ModelBlock] = []
    for (name, started), ended in zip(starts, ends, strict=True):
        saved = ended - started
        if blocks and (blocks[-1].saved <= 0 or blocks[-1].saved + saved <= limit):
            blocks[-1] = ModelBlock(blocks[-1].module, blocks[-1].saved + saved)
        else:
            blocks.append(ModelBlock(name or None, saved))
    return blocks


def _starts(call: Call, limit: float) -> Iterator[Call]:
    """Yield the nested calls at which a block may start, descending into those that save over ``limit`` bytes."""
    for child in call.children:
        if child.is_only and child.name:  # the model as a whole starts no block
            yield child
        if child.ended - child.started > limit:
            yield from _starts(child, limit)


def order_blocks(forward: Call, names: Iterable[str]) -> list[str]:
    """Sort the names of the modules that the user chose as block starts by their call order.

    Raises:
        ValueError: A named module is not called exactly once per step.
    """
    calls = {call.name: number for number, call in enumerate(depth_first(forward.children)) if call.is_only}
    for name in names:
        if name not in calls:
            raise ValueError(
                f"blocks names {name!r}, which this batch did not call exactly once: name modules that run once a step."
            )
    return sorted(set(names), key=calls.__getitem__)
