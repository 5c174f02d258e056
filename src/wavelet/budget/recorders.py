"""Measures the memory and the time of each block of a model during one step.

Both recorders are `Watcher` objects, whose methods are called as the step advances: ``starts`` before each block of the
forward, and ``left`` with the ``position``, which is the number of blocks that the backward has finished.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import pairwise

import torch
from torch import nn

from wavelet._utils._torch.autograd import node_number
from wavelet._utils._torch.interception import without_modes
from wavelet.budget.heap import record_heap
from wavelet.devices import Device, bytes_of
from wavelet.waves.progress_events import Watcher

NODE_BYTES = 1300
"""The overhead of one autograd node or gradient, with its attached objects.

It was measured with memray on models with 29 to 2,700 of them.
"""


@dataclass(frozen=True)
class BlockBytes:
    """The memory of one batch in bytes, for each of the model's L blocks.

    Args:
        saved: The memory that each block's forward adds, in forward order.
        gradients: The size of the parameter gradients that each block's backward computes, in forward order.
        rising: The peak during each block's forward, in forward order.
        falling: The peak after the backward has finished i blocks and until it finishes the next, for i from 0 to L−1.
        turn: The peak during the exchange and update that follow the backward.
    """

    saved: tuple[int, ...]
    gradients: tuple[int, ...]
    rising: tuple[int, ...]
    falling: tuple[int, ...]
    turn: int

    def most(self, other: BlockBytes) -> BlockBytes:
        """Return the elementwise maximum with another measurement of the same blocks."""
        saved, gradients, rising, falling = (
            tuple(map(max, mine, its)) for mine, its in zip(self._rows(), other._rows(), strict=True)
        )
        return BlockBytes(saved, gradients, rising, falling, max(self.turn, other.turn))

    def _rows(self) -> Iterator[tuple[int, ...]]:
        return iter((self.saved, self.gradients, self.rising, self.falling))


class BytesRecorder(Watcher):
    """Measures each block's memory. Run a whole step in this thread inside `recording`, and then read `result`.

    Args:
        batch_bytes: The size of the batch, if it was on the device before the step.
        gradients_stay: Whether the gradients outlive the step, and therefore count as resting memory.
    """

    def __init__(
        self, model: nn.Module, num_blocks: int, device: Device, batch_bytes: int, *, gradients_stay: bool
    ) -> None:
        self._model, self._num_blocks, self._batch_bytes = model, num_blocks, batch_bytes
        self._heap = record_heap(device.device)
        self._places = [0]  # the phase between two marks: j in block j's forward, −1−i from position i
        self._position = 0
        self._gradients = [0] * num_blocks
        self._had_gradient = {id(parameter) for parameter in model.parameters() if parameter.grad is not None}
        self._gradients_stay = gradients_stay
        self._nodes = [0] * (num_blocks + 1)  # autograd's node counter at the start, and at the end of each block

    @contextmanager
    def recording(self, *, hooked: bool = True) -> Iterator[None]:
        """Wrap the whole step. With ``hooked=False``, the caller must pass each parameter to `count` itself."""
        with ExitStack() as hooks:
            for weight in self._trainable() if hooked else ():
                hooks.enter_context(weight.register_post_accumulate_grad_hook(self.count))
            with self._heap:
                yield

    def starts(self, block: int) -> None:
        self._nodes[block - 1] = _nodes_so_far()
        self._move(block)

    def forward_done(self) -> None:
        self._nodes[-1] = _nodes_so_far()
        self._move(-1)

    def left(self, position: int) -> None:
        if position > self._position:
            self._position = position
            self._move(-1 - position)

    def backward_done(self) -> None:
        self.left(self._num_blocks)

    def update_done(self) -> None:
        self._move(-2 - self._num_blocks)

    def result(self) -> BlockBytes:
        """Return the measured memory. The batch's own tensors count until its backward is done."""
        rising = [0] * self._num_blocks
        falling: dict[int, int] = {}
        held = [0] * (self._num_blocks + 1)
        for place, mark in zip(self._places, self._heap.marks, strict=True):
            if place >= 0:
                rising[max(place, 1) - 1] = max(rising[max(place, 1) - 1], mark.peak)
                held[place] = mark.held if place else 0
            elif place >= -1 - self._num_blocks:
                falling[-1 - place] = mark.peak
        for position in range(1, self._num_blocks + 1):
            falling.setdefault(position, falling[position - 1])  # an unreported position keeps the previous peak
        graph = self._graph()
        fixed = self._batch_bytes + graph[-1]  # the graph is freed as a whole, after the backward
        return BlockBytes(
            saved=tuple(after - before for before, after in pairwise(held)),
            gradients=tuple(self._gradients),
            rising=tuple(max(peak, 0) + self._batch_bytes + built for peak, built in zip(rising, graph, strict=True)),
            falling=tuple(max(falling[position], 0) + fixed for position in range(self._num_blocks)),
            turn=max(falling[self._num_blocks], 0) + NODE_BYTES * len(self._trainable()),
        )

    def _graph(self) -> list[int]:
        """Return the size of the autograd graph itself at the end of each block, which torch's allocator misses."""
        first, *later = self._nodes
        made = [max(number - first, 0) for number in later]
        whole = (made[-1] + len(self._trainable())) * NODE_BYTES  # each parameter has a node too
        return [whole * number // max(made[-1], 1) for number in made]

    def _move(self, place: int) -> None:
        self._heap.mark(str(place))
        self._places.append(place)

    def count(self, parameter: torch.Tensor) -> None:
        """Record that the backward has computed this parameter's gradient."""
        self._gradients[max(0, self._num_blocks - 1 - self._position)] += parameter.nbytes
        if self._gradients_stay and id(parameter) not in self._had_gradient and parameter.grad is not None:
            self._heap.discount(bytes_of(parameter.grad))

    def _trainable(self) -> list[nn.Parameter]:
        return [parameter for parameter in self._model.parameters() if parameter.requires_grad]


def _nodes_so_far() -> int:
    """Return this thread's autograd sequence number, which counts the nodes created so far."""
    with torch.enable_grad(), without_modes():  # the fast kernels would mistake this for a read of a gradient
        node = torch.zeros((), requires_grad=True, device="cpu").neg().grad_fn
    assert node is not None
    return node_number(node)


@dataclass(frozen=True)
class BlockSeconds:
    """The times of one batch in seconds, when no other wave runs.

    Args:
        forward: The duration of each block's forward, in forward order.
        backward: The duration of each block's backward, in forward order.
        update: The duration of the exchange and update.
    """

    forward: tuple[float, ...]
    backward: tuple[float, ...]
    update: float

    @classmethod
    def of(cls, steps: Sequence[BlockSeconds]) -> BlockSeconds:
        """Combine steps into each block's minimum time and the mean update time, since not every batch updates."""
        return cls(
            tuple(map(min, *(step.forward for step in steps))) if len(steps) > 1 else steps[0].forward,
            tuple(map(min, *(step.backward for step in steps))) if len(steps) > 1 else steps[0].backward,
            sum(step.update for step in steps) / len(steps),
        )


class SecondsRecorder(Watcher):
    """Measures each block's time in a step that runs alone and entirely in this thread. Then read `result`."""

    def __init__(self, num_blocks: int, device: Device) -> None:
        self._num_blocks, self._device = num_blocks, device
        self._position = 0
        self._moments: dict[int, float] = {0: self._now()}

    def restart(self) -> None:
        """Set the start of the step to now."""
        self._moments[0] = self._now()

    def starts(self, block: int) -> None:
        if block > 1:  # what comes before belongs to the first block
            self._moments[block - 1] = self._now()

    def forward_done(self) -> None:
        self._moments[self._num_blocks] = self._now()

    def left(self, position: int) -> None:
        if position > self._position:
            self._position = position
            self._moments[self._num_blocks + position] = self._now()

    def backward_done(self) -> None:
        self.left(self._num_blocks)

    def update_done(self) -> None:
        self._moments[2 * self._num_blocks + 1] = self._now()

    def result(self) -> BlockSeconds:
        """Return the measured times. A block whose start was never reported gets 0."""
        seconds = [0.0] * (2 * self._num_blocks + 1)
        for (here, start), (_, end) in pairwise(sorted(self._moments.items())):
            seconds[here] = end - start
        backward = reversed(seconds[self._num_blocks : -1])
        return BlockSeconds(tuple(seconds[: self._num_blocks]), tuple(backward), seconds[-1])

    def _now(self) -> float:
        self._device.synchronize()
        return time.perf_counter()
