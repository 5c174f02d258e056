"""Implements `Device` for CUDA. Waves share the caller's stream, or have one each and are ordered by events.

On one stream memory is reused in the order of the launches, whoever frees it, the caller too. The native allocator
never gives a block that was freed on one stream to another; ``backend:cudaMallocAsync`` does, once an event orders the
free before the allocation.

With separate streams, a tensor may be freed while another stream has yet to read it. Four methods prevent its reuse:

- `share`: the current stream reads what a wave has made, such as outputs. The allocator is told by ``record_stream``.
- `lend`: a wave's stream reads what the caller has made, such as copies of a batch. The allocator is told likewise.
- `retire`: a turn reads another wave's gradients. They are held for a number of turns.
- `keep`: a wave reads its batch. That is held until an event shows that the GPU is done with it.
"""

import os
import re
import warnings
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import cast

import torch
from torch import Tensor

from wavelet._utils._torch.tensors import without_dispatch_modes
from wavelet.devices.cpu import flushes_denormals
from wavelet.devices.device import Device, HostValue
from wavelet.devices.streams import Streams

_MAX_BATCHES_AHEAD = 2
"""How many batches of a wave the host may launch before it waits for the GPU. This bounds the batches held."""


def _workspace_bytes(capability: tuple[int, int]) -> int:
    """Return the bytes that torch allocates for cuBLAS for each thread and stream (``CUBLAS_WORKSPACE_CONFIG``)."""
    sizes = re.findall(r":(\d+):(\d+)", os.environ.get("CUBLAS_WORKSPACE_CONFIG", ""))
    if not sizes:
        sizes = [(4096, 8)] if capability >= (9, 0) else [(4096, 2), (16, 8)]
    return sum(int(kibibytes) * int(count) for kibibytes, count in sizes) * 1024


def _record_stream(tensors: Iterable[Tensor], stream: torch.cuda.Stream) -> None:
    """Keep the tensors' memory from being reused until ``stream`` has run all work launched before they were freed."""
    with without_dispatch_modes():  # the schema declares a write, which a check would copy the tensor to undo
        for tensor in tensors:
            if not tensor.is_cpu:
                tensor.record_stream(stream)


def _allow_recording_own_stream() -> None:
    """Silence a warning about ``record_stream`` on a tensor's own stream, since torch does not tell which that is."""
    if torch.cuda.get_allocator_backend() == "cudaMallocAsync":
        warnings.filterwarnings("ignore", "Called record_stream on tensor whose original", module=re.escape(__name__))


class _Arriving(HostValue):
    def __init__(self, scalar: Tensor, stream: torch.cuda.Stream) -> None:
        self._scalar = scalar.detach().reshape(())
        self._host = torch.empty((), dtype=scalar.dtype, device="cpu", pin_memory=True)
        self._host.copy_(scalar.reshape(()), non_blocking=True)
        self._arrived = torch.cuda.Event()
        self._arrived.record(stream)

    def item(self) -> float:
        self._arrived.synchronize()
        return float(self._host.item())

    def without_waiting(self) -> Tensor:
        return self._scalar


class Cuda(Device):
    """One GPU shared by ``num_waves`` waves.

    ``wave`` is a wave's index. A *turn* is a wave's gradient exchange and optimizer step. Turns run one at a time in
    the order of the batches, and ``after_turns`` makes a wave's stream wait for the latest turn.

    Args:
        streams: ``"separate"`` gives each wave a CUDA stream. ``"shared"`` and ``"auto"`` use the caller's stream.
        bounded: Whether there is a memory budget.

    Raises:
        ValueError: A budget cannot be kept with these streams and this allocator.
    """

    def __init__(self, device: torch.device, num_waves: int, streams: str, *, bounded: bool = False) -> None:
        super().__init__(device, num_waves)
        self._separate = streams == "separate" and num_waves > 1
        if bounded and self._separate and torch.cuda.get_allocator_backend() != "cudaMallocAsync":
            raise ValueError(
                "a budget cannot be kept with streams='separate' under torch's native allocator, which gives each "
                "stream memory of its own: leave streams= out."
            )
        current = torch.cuda.current_stream(device)
        self._streams = [torch.cuda.Stream(device) if self._separate else current for _ in range(num_waves)]
        self._last_turn: torch.cuda.Event | None = None
        self._retired: list[tuple[int, list[Tensor]]] = []  # each with the number of turns for which it is still held
        self._held_batches: list[deque[tuple[torch.cuda.Event, object]]] = [deque() for _ in range(num_waves)]
        self._flushes_denormals = False
        if self._separate:
            _allow_recording_own_stream()

    def enter(self) -> None:
        self._flushes_denormals = flushes_denormals()
        if not self._separate:
            current = torch.cuda.current_stream(self.device)
            current.wait_stream(self._streams[0])
            self._streams = [current] * self.num_waves

    def synchronize(self) -> None:
        for stream in set(self._streams):
            stream.synchronize()

    def leave(self) -> None:
        self.synchronize()
        self._retired.clear()
        for held in self._held_batches:
            held.clear()

    def enter_wave(self, wave: int) -> None:
        torch.cuda.set_device(self.device)
        torch.set_flush_denormal(self._flushes_denormals)

    @contextmanager
    def running(self, wave: int) -> Iterator[None]:
        # Autograd has one worker thread per device, which two backwards would share. Run each in its own thread.
        with torch.cuda.stream(self._streams[wave]), torch.autograd.set_multithreading_enabled(False):
            yield

    @contextmanager
    def forward(self, wave: int, *, after_turns: bool) -> Iterator[None]:
        stream, callers = self._streams[wave], torch.cuda.current_stream(self.device)
        if not self._separate and callers != stream:
            raise ValueError(
                "the current CUDA stream has changed since the first batch: call engine.drain() before you change it."
            )
        if self._separate:
            stream.wait_stream(callers)  # this includes the previous forward, which the caller's stream has waited for
        if after_turns and self._last_turn is not None:
            stream.wait_event(self._last_turn)
        try:
            with self.running(wave):
                yield
        except BaseException:
            with suppress(Exception):  # the GPU itself may have failed
                stream.synchronize()  # the tensors that the forward reads are about to be freed
            raise
        if self._separate:
            callers.wait_stream(stream)  # the caller may write the batch again, and read outputs

    def share(self, tensors: Iterable[Tensor]) -> None:
        self._read_on(torch.cuda.current_stream(self.device), tensors)

    def lend(self, tensors: Sequence[Tensor], wave: int) -> None:
        self._read_on(self._streams[wave], tensors)

    def _read_on(self, stream: torch.cuda.Stream, tensors: Iterable[Tensor]) -> None:
        """Let ``stream`` safely read tensors that belong to another stream, and that may be freed at any time."""
        if self._separate:
            _record_stream(tensors, stream)

    def after_turns(self, wave: int) -> None:
        if self._last_turn is not None:
            self._streams[wave].wait_event(self._last_turn)

    def begin_turn(self, wave: int) -> None:
        self.after_turns(wave)
        self._retired = [(turns - 1, tensors) for turns, tensors in self._retired if turns > 1]

    def end_turn(self, wave: int) -> None:
        self._last_turn = self._event(wave)

    def retire(self, tensors: list[Tensor], *, turns: int = 1) -> None:
        if self._separate:
            self._retired.append((turns, tensors))

    def keep(self, wave: int, batch: object) -> None:
        held = self._held_batches[wave]
        held.append((self._event(wave), batch if self._separate else None))  # one stream reuses memory in order
        while held:
            oldest_done, _ = held[0]
            if len(held) <= _MAX_BATCHES_AHEAD and not oldest_done.query():
                break
            oldest_done.synchronize()
            held.popleft()

    def order(self, wave: int) -> object:
        return self._event(wave) if self._separate else None

    def follow(self, order: object, wave: int) -> None:
        if order is not None:
            self._streams[wave].wait_event(cast("torch.cuda.Event", order))

    def to_host(self, scalar: Tensor, wave: int) -> HostValue:
        # In a model that is spread over GPUs the loss may be on another one, whose stream then makes the copy.
        is_elsewhere = scalar.is_cuda and scalar.device != self.device
        return _Arriving(scalar, torch.cuda.current_stream(scalar.device) if is_elsewhere else self._streams[wave])

    def moment(self, wave: int) -> torch.cuda.Event:
        return self._event(wave, enable_timing=True)

    def seconds(self, moments: list[torch.cuda.Event]) -> list[float]:
        """Wait for the events in ``moments``, and return the time of each in seconds since the first event."""
        for moment in moments:
            moment.synchronize()
        return [moments[0].elapsed_time(moment) / 1000 for moment in moments]

    def library_bytes(self) -> int:
        workspace = _workspace_bytes(torch.cuda.get_device_capability(self.device))
        return 2 * workspace if self._separate else workspace  # the caller's thread launches on every stream

    def give_back(self) -> None:
        torch.cuda.empty_cache()

    def random_state(self) -> Tensor | None:
        return torch.cuda.get_rng_state(self.device)

    def set_random_state(self, state: Tensor | None) -> None:
        if state is not None:
            torch.cuda.set_rng_state(state, self.device)

    def _event(self, wave: int, *, enable_timing: bool = False) -> torch.cuda.Event:
        event = torch.cuda.Event(enable_timing=enable_timing)
        event.record(self._streams[wave])
        return event


class TwoStreams(Streams):
    """Batches alternate between the caller's stream and a second one.

    One thread launches everything in the plain loop's order, and the GPU overlaps a backward with the next forward as
    far as the host is ahead of it. Two threads would keep two graphs alive, which share the nodes that accumulate
    gradients, and autograd would tie the streams together at each of those.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._streams = [torch.cuda.current_stream(device), torch.cuda.Stream(device)]
        self._last_forward: object = None
        self._last_additions: dict[int, object] = {}  # by the id of the leaf
        self._replaced: list[Tensor | None] = []
        self.share_memory = torch.cuda.get_allocator_backend() == "cudaMallocAsync"
        _allow_recording_own_stream()

    @contextmanager
    def update(self) -> Iterator[None]:
        self._streams[0] = torch.cuda.current_stream(self._device)
        try:
            yield
        finally:
            self._streams[0].wait_stream(self._streams[1])
            self._last_forward = None
            self._last_additions.clear()
            self._replaced.clear()

    @contextmanager
    def forward(self, index: int) -> Iterator[None]:
        with torch.cuda.stream(self._streams[index % 2]):
            self.follow(self._last_forward)
            yield
            self._last_forward = self.mark()

    @contextmanager
    def backward(self, index: int, leaves: Iterable[Tensor]) -> Iterator[None]:
        """Surround the backward of batch ``index`` with its stream.

        ``leaves`` are the leaf tensors of the batch's graph, whose gradients are added after the earlier backwards'.
        """
        with ExitStack() as stack:
            for leaf in leaves:
                if leaf.requires_grad:
                    stack.enter_context(leaf.register_hook(partial(self._before_addition, leaf)))
                    stack.enter_context(leaf.register_post_accumulate_grad_hook(self._after_addition))
            stack.enter_context(torch.cuda.stream(self._streams[index % 2]))
            yield

    def keep_for_backward(self, tensors: Iterable[Tensor]) -> None:
        # The allocator knows only the stream on which a tensor was made, which is the other one for a cached table.
        _record_stream(tensors, torch.cuda.current_stream(self._device))

    def mark(self) -> object:
        event = torch.cuda.Event()
        event.record(torch.cuda.current_stream(self._device))
        return event

    def follow(self, mark: object) -> None:
        """Make the current stream wait for ``mark``, an event from the method `mark`. With None, nothing waits."""
        if mark is not None:
            torch.cuda.current_stream(self._device).wait_event(cast("torch.cuda.Event", mark))

    def _before_addition(self, leaf: Tensor, _gradient: Tensor) -> None:
        self.follow(self._last_additions.get(id(leaf)))
        # A sparse sum replaces the gradient, whose memory the other stream must not reuse while this one reads it.
        self._replaced.append(leaf.grad)

    def _after_addition(self, leaf: Tensor) -> None:
        self._last_additions[id(leaf)] = self.mark()
