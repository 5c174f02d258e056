"""Runs asynchronous strategies: ranks send point-to-point messages, and apply received ones between updates."""

import itertools
import threading
import zlib
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import IntEnum, auto
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from wavelet._utils._torch import foreach
from wavelet.devices.gradients import Gradients
from wavelet.exchange.algorithms.strategy import Strategy, Trajectory
from wavelet.exchange.exchange import Count
from wavelet.exchange.groups import group_of
from wavelet.exchange.runtime import ExchangeRuntime
from wavelet.exchange.sync.local_updates import LocalUpdates
from wavelet.exchange.sync.strategy_checks import check_like_weights
from wavelet.exchange.transport.channel import Channel
from wavelet.exchange.transport.ranks import Ranks

_FOREVER = 10 * 24 * 3600.0
"""The receive timeout in seconds. It is long because gloo closes the connection when a receive times out."""
_MAX_QUEUED = 1024
"""The maximum number of send handles kept per rank. Gloo reports that a send has ended only through ``wait``."""


class _Kind(IntEnum):
    MESSAGE = auto()
    REPLY = auto()
    STILL_TRAINING = auto()  # Sent to ranks that are out of data, so that their wait does not time out.
    OUT_OF_DATA = auto()
    CLOSED = auto()
    ABORTED = auto()  # The sender stopped without closing together with the other ranks.


class _Message(NamedTuple):
    """A received message.

    Args:
        run: How many times the sender had loaded a state.
        checksum: A hash of the set of weights that the sender trains.
        content: The tensors, concatenated as bytes.
    """

    kind: _Kind
    sender: int
    run: int
    checksum: int
    content: Tensor


class Mailbox:
    """Sends messages between any two ranks, and queues received ones in ``inbox`` until they are read.

    Args:
        ranks: The ranks, with a process group that nothing else uses.
    """

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self.others = [rank for rank in range(ranks.size) if rank != ranks.rank]
        self.inbox: deque[_Message] = deque()
        self._sending: dict[int, list[tuple[Any, Tensor]]] = {rank: [] for rank in self.others}
        self._threads = [
            threading.Thread(target=self._receive, args=[rank], name="wavelet messages", daemon=True)
            for rank in self.others
        ]

    def open(
        self, on_message: Callable[[], None], on_error: Callable[[BaseException], None], under_way: set[tuple[int, int]]
    ) -> None:
        """Start the receiving threads, which call the two callbacks and list themselves in ``under_way``.

        A thread calls ``on_message`` after it has put a message into the inbox. If receiving fails, the thread calls
        ``on_error`` with the error and ends.
        """
        self._on_message, self._on_error, self._under_way = on_message, on_error, under_way
        for thread in self._threads:
            thread.start()

    def send(self, rank: int, kind: _Kind, about: tuple[int, int] = (0, 0), tensors: Sequence[Tensor] = ()) -> None:
        """Start sending a message. The tensors are copied, so the caller may modify them at once.

        A message with tensors waits for the earlier ones to that rank, so that only one copy is in memory. A message
        without tensors queues behind them, or acknowledging a peer's weights would stall until our own had arrived.

        ``about`` holds the ``run`` and the ``checksum`` of the `_Message` that ``rank`` will receive.
        """
        if tensors or len(self._sending[rank]) >= _MAX_QUEUED:
            for work, _ in self._sending[rank]:
                work.wait()
            self._sending[rank].clear()
        rows = [tensor.detach().cpu().contiguous().view(-1).view(torch.uint8) for tensor in tensors]
        self._post(rank, kind, about, torch.cat(rows) if rows else None)

    def end(self, patience: float, kind: _Kind = _Kind.ABORTED) -> None:
        """Stop reading, and wait up to ``patience`` seconds for each thread, which ends when its peer does."""
        self._on_message, self._on_error = (lambda: None), (lambda error: None)
        self.inbox.clear()
        for rank in self.others:
            with suppress(RuntimeError):  # That rank may have exited.
                self._post(rank, kind)
        for thread in self._threads:
            thread.join(patience)

    def close(self) -> None:
        """Shut down together with all other ranks."""
        self.end(_FOREVER, _Kind.CLOSED)
        for work, _ in itertools.chain(*self._sending.values()):
            work.wait()
        self._ranks.leave()

    def _post(self, rank: int, kind: _Kind, about: tuple[int, int] = (0, 0), content: Tensor | None = None) -> None:
        size = 0 if content is None else len(content)
        for part in (torch.tensor([kind, *about, size]), content):
            if part is not None and len(part):
                self._sending[rank].append((dist.isend(part, group=self._ranks.group, group_dst=rank), part))

    def _receive(self, sender: int) -> None:
        """Queue the messages from ``sender``. Each other rank has one thread that runs this."""
        self._under_way.add((-1, sender))
        try:
            while (message := self._next(sender)) is not None:
                self.inbox.append(message)
                self._on_message()
            self._under_way.discard((-1, sender))
        except (RuntimeError, ValueError) as error:  # a ValueError where the user has destroyed all groups
            self._under_way.discard((-1, sender))
            self._on_error(error)

    def _next(self, sender: int) -> _Message | None:
        """Wait for the next message from ``sender``, and return None once that rank has closed."""
        header = torch.empty(4, dtype=torch.int64)
        dist.recv(header, group=self._ranks.group, group_src=sender)
        kind, run, checksum, size = header.tolist()
        if kind == _Kind.ABORTED:
            raise RuntimeError(f"rank {sender} has dropped its engine without close()")
        content = torch.empty(size, dtype=torch.uint8)
        if size:
            dist.recv(content, group=self._ranks.group, group_src=sender)
        return None if kind == _Kind.CLOSED else _Message(_Kind(kind), sender, run, checksum, content)


class AsyncMessages(LocalUpdates):
    """Sends the messages from `Strategy.letters` after each period, and reads the inbox after each update.

    A rank sends no new messages until its last ones are answered. It keeps training meanwhile, so its period grows
    longer. At a flush, a rank that is out of data keeps replying until all are. Then all ranks adopt the mean of their
    weights, or rank 0's `Strategy.centre`.
    """

    def __init__(self, channel: Channel, strategy: Strategy) -> None:
        super().__init__(channel, strategy)
        self._mailbox = Mailbox(Ranks(group_of(strategy.group), torch.device("cpu"), _FOREVER))
        self._unanswered: set[int] = set()
        self._ended: set[int] = set()
        self._num_loaded = 0  # Messages that were sent before the last load are ignored.
        self._early: list[_Message] = []  # From ranks that loaded a state or unfroze a layer before this one.
        self._known: dict[int, list[int]] = {}  # The sets of trained weights, by checksum.

    def attach(self, runtime: ExchangeRuntime) -> None:
        """Connect to the runtime, and refuse a rank with several trajectories."""
        super().attach(runtime)
        if len(self._trajectories) > 1:
            raise ValueError(
                f"{self._name} sends the weights of a rank, and under update='neighbour' each wave has its own: use "
                "another update, or waves=1."
            )

    def watch(self) -> None:
        """Also start receiving messages. One that cannot be received counts as a failure too."""
        super().watch()

        def on_error(error: BaseException) -> None:
            self._runtime.turns.fail(self._channel.explained(error))

        self._mailbox.open(self._runtime.turns.changed, on_error, self._channel.under_way)

    def fail(self, error: BaseException) -> None:
        self._mailbox.end(patience=0.0)
        super().fail(error)

    def forget(self) -> None:
        self._mailbox.end(patience=1.0)
        super().forget()

    def close(self) -> None:
        self._mailbox.close()
        super().close()

    def rewritten(self, index: int) -> None:
        if not self.apart:  # Between flushes, an edit is sent like any learned change.
            super().rewritten(index)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._num_loaded += 1
        self._unanswered.clear()

    def _averaging_bytes(self, whole: int) -> int:
        # One message to and one from each other rank may be in memory.
        return whole * (1 + 2 * len(self._mailbox.others) + len(self._keeps))

    def _share(self, trajectory: Trajectory, *, live: bool) -> float:
        return 0.0 if self._strategy.centre and trajectory.rank else super()._share(trajectory, live=live)

    def _plan_update(self, wave: int, trajectory: Trajectory) -> Count | None:
        return None

    def _after_update(self, wave: int, trajectory: Trajectory) -> None:
        trajectory.updates, trajectory.fresh = trajectory.updates + 1, 1
        self._read(wave, trajectory)
        for rank in self._ended:
            self._send(rank, _Kind.STILL_TRAINING)
        if not self._unanswered and self._strategy.due(trajectory):
            self._send_messages(wave, trajectory)

    def _serve_other_ranks(self) -> bool:
        trajectory, wave = self._trajectories[0], self._runtime.newest_wave()
        self._note_trained(self._requires_grad(wave))
        self._read_until(lambda: not self._unanswered, wave, trajectory)
        if trajectory.updates:
            self._send_messages(wave, trajectory)
            self._read_until(lambda: not self._unanswered, wave, trajectory)
        for rank in self._mailbox.others:
            self._send(rank, _Kind.OUT_OF_DATA)
        self._read_until(lambda: len(self._ended) == len(self._mailbox.others), wave, trajectory)
        self._ended.clear()
        if self._strategy.centre and trajectory.fresh and trajectory.rank == 0:
            self._select_weights(trajectory, self._weights.of(wave))
            with torch.no_grad():
                foreach.copy_(trajectory.weights, trajectory.keep(self._strategy.centre))
        return False

    @torch.no_grad()
    def _merge(self, wave: int, trajectory: Trajectory, means: Gradients | None, *, closes: bool) -> None:
        if means is not None:
            self._select_weights(trajectory, self._weights.of(wave), means)
            foreach.copy_(trajectory.weights, [mean for mean in means if mean is not None])

    @torch.no_grad()
    def _send_messages(self, wave: int, trajectory: Trajectory) -> None:
        self._select_weights(trajectory, self._weights.of(wave))
        for rank, tensors in self._strategy.letters(trajectory):
            check_like_weights(f"{self._name}.letters", tensors, trajectory.weights)
            if rank != trajectory.rank:
                self._unanswered.add(rank)
                self._send(rank, _Kind.MESSAGE, self._run_and_checksum(trajectory), tensors)
            elif reply := self._reply(trajectory, rank, list(tensors)):
                self._strategy.arrived(trajectory, None, list(reply))
        trajectory.updates, trajectory.period = 0, trajectory.period + 1

    def _reply(self, trajectory: Trajectory, sender: int, message: list[Tensor]) -> Sequence[Tensor]:
        """Pass a message to the strategy and return its reply, which is empty if there is none."""
        reply = self._strategy.arrived(trajectory, sender, message) or ()
        if reply:
            check_like_weights(f"{self._name}.arrived", reply, trajectory.weights)
        return reply

    def _read_until(self, ready: Callable[[], bool], wave: int, trajectory: Trajectory) -> None:
        while not ready():
            self._runtime.wait_until(self._last_number, lambda: bool(self._mailbox.inbox))
            self._read(wave, trajectory, has_ended=True)

    @torch.no_grad()
    def _read(self, wave: int, trajectory: Trajectory, *, has_ended: bool = False) -> None:
        self._select_weights(trajectory, self._weights.of(wave))
        self._run_and_checksum(trajectory)
        self._mailbox.inbox.extendleft(reversed(self._early))
        self._early.clear()
        while self._mailbox.inbox:
            message = self._mailbox.inbox.popleft()
            if message.kind == _Kind.OUT_OF_DATA:
                self._ended.add(message.sender)
            elif message.kind in (_Kind.MESSAGE, _Kind.REPLY):
                # A flush reports ranks that train different weights.
                is_known = message.checksum in self._known or has_ended
                if message.run <= self._num_loaded and is_known:
                    self._read_message(wave, trajectory, message)
                else:
                    self._early.append(message)

    def _read_message(self, wave: int, trajectory: Trajectory, message: _Message) -> None:
        _, sender, run, checksum, content = message
        indexes = self._known.get(checksum)
        is_valid = run == self._num_loaded and indexes is not None
        if is_valid:
            trajectory.enter(self._keeps, self._weights.of(wave), indexes)
        if message.kind == _Kind.MESSAGE:
            reply = self._reply(trajectory, sender, _tensors(content, trajectory.weights)) if is_valid else ()
            self._send(sender, _Kind.REPLY, (run, checksum), reply)
            if self._strategy.centre:
                trajectory.fresh = 1
        elif run == self._num_loaded:
            self._unanswered.discard(sender)
            if len(content) and is_valid:
                self._strategy.arrived(trajectory, None, _tensors(content, trajectory.weights))

    def _run_and_checksum(self, trajectory: Trajectory) -> tuple[int, int]:
        indexes = list(trajectory.indexes)
        checksum = zlib.crc32(repr(indexes).encode())
        self._known[checksum] = indexes
        return self._num_loaded, checksum

    def _send(self, rank: int, kind: _Kind, about: tuple[int, int] = (0, 0), tensors: Sequence[Tensor] = ()) -> None:
        try:
            self._mailbox.send(rank, kind, about, tensors)
        except RuntimeError as error:
            raise self._channel.explained(error) from error


def _tensors(content: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """Split concatenated bytes into tensors with the shapes, dtypes and devices of ``like``."""
    parts = zip(content.split([tensor.numel() * tensor.itemsize for tensor in like]), like, strict=True)
    aligned = (
        (part if part.storage_offset() % tensor.itemsize == 0 else part.clone(), tensor) for part, tensor in parts
    )
    return [part.view(tensor.dtype).view(tensor.shape).to(tensor.device) for part, tensor in aligned]
