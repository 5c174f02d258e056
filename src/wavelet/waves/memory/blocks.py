"""Cuts a model into blocks, the consecutive parts of its forward, from the module calls recorded in one step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import torch
from torch import nn

from wavelet.waves.memory.edges import After, Before, WatchedForwards
from wavelet.waves.memory.heap import Mark, record_heap
from wavelet.waves.progress_events import Watcher

_FORWARD_DONE = "forward_done"


@dataclass
class Call:
    """One call of a module in a forward.

    Args:
        name: the module's, as ``named_modules`` has it; the outermost call, of the loss, has none.
        started: bytes held when it started.
        ended: bytes held when it ended.
        is_only: whether the module is called just once in the whole step, backward included.
        children: the calls inside, in order.
    """

    name: str
    started: int
    ended: int = 0
    is_only: bool = True
    children: list[Call] = field(default_factory=list)


class CallRecorder(Watcher):
    """Watches one step, inside `recording`; `tree` then gives the module calls that its forward made.

    ``under_autocast`` is then whether any of them was made under autocast.
    """

    def __init__(self, model: nn.Module, device: torch.device) -> None:
        self._model = model
        self._heap = record_heap(device)
        self._kind = device.type
        self.under_autocast = False

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Wrap the whole step."""
        forwards = WatchedForwards()
        for name, module in self._model.named_modules():
            forwards.watch(module, self._before(name), self._after(name))
        try:
            with self._heap:
                yield
        finally:
            forwards.remove()

    def _before(self, name: str) -> Before:
        def before(_inputs: object, _named: object) -> None:
            self._heap.mark(f"<{name}")
            self.under_autocast = self.under_autocast or torch.is_autocast_enabled(self._kind)

        return before

    def _after(self, name: str) -> After:
        return lambda: self._heap.mark(f">{name}")

    def forward_done(self) -> None:
        self._heap.mark(_FORWARD_DONE)

    def tree(self) -> Call:
        """The outermost call."""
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
"""A block should hold no more than this share of the bytes: then the steps of the interlock are fine enough."""


@dataclass(frozen=True)
class ModelBlock:
    """A part of the forward, from the call of a module to the start of the next block.

    Args:
        module: the name of the module whose call starts it; None for the first block, which starts with the forward.
        saved: bytes that it leaves behind for the backward.
    """

    module: str | None
    saved: int


def find_blocks(forward: Call) -> list[ModelBlock]:
    """The blocks of a recorded forward.

    A block starts where a module is called, if that module is called once in the step: so loops, shared modules and
    what a checkpoint runs again lie inside one block. Work before the first call belongs to the first block, work
    between calls and the loss to the block before.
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
    """The calls inside ``call`` at which a block may start; calls that hold much are opened."""
    for child in call.children:
        if child.is_only and child.name:  # the model as a whole starts no block
            yield child
        if child.ended - child.started > limit:
            yield from _starts(child, limit)


def order_blocks(forward: Call, names: Iterable[str]) -> list[str]:
    """The modules that a user named as starts of blocks, in the order of their calls.

    Raises:
        ValueError: one of them is not called exactly once in a step.
    """
    calls = {call.name: number for number, call in enumerate(_all_calls(forward)) if call.is_only}
    for name in names:
        if name not in calls:
            raise ValueError(
                f"blocks names {name!r}, which this batch did not call exactly once: name modules that run once a step."
            )
    return sorted(set(names), key=calls.__getitem__)


def _all_calls(call: Call) -> Iterator[Call]:
    for child in call.children:
        yield child
        yield from _all_calls(child)
