"""Predicts the time per batch by simulating the forwards, backwards and updates of the waves under an interlock."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal, NamedTuple

from wavelet.budget.interlock import Chain, Interlock
from wavelet.budget.profile import NO_CONTENTION, Contention
from wavelet.budget.recorders import BlockSeconds
from wavelet.waves.progress_events import Event

WARM_UP, MEASURED = 12, 24
"""The numbers of discarded and of measured batches, which divide by 1, 2 and 3 waves.

A schedule is periodic after a few rounds.
"""

Kind = Literal["forward", "backward", "turn"]


class Span(NamedTuple):
    """The time span of one block's forward or backward, or of a batch's turn (exchange and update), with block 0."""

    batch: int
    kind: Kind
    block: int
    start: float
    end: float


@dataclass
class _Work:
    batch: int
    kind: Kind
    block: int
    start: float
    left: float


def simulate(
    chain: Chain, interlock: Interlock, contention: Contention = NO_CONTENTION, *, num_batches: int, round_size: int = 0
) -> list[Span]:
    """Simulate batches 0, 1, …, and return their spans in the order in which they end.

    Forwards run one after the other, each wave's backward after its forward, turns in batch order.

    Args:
        chain: The time of each block without contention. Its bytes are ignored.
        interlock: For each block, how many blocks the earlier batches' backwards must have finished before a forward
            starts that block.
        contention: The slowdown of work that overlaps other work.
        round_size: The number of batches after which all waves must be idle before the next forward; 0 for never.
    """
    return _Simulation(chain, interlock, contention, num_batches, round_size).run()


def seconds_per_batch(
    chain: Chain, interlock: Interlock, contention: Contention = NO_CONTENTION, *, round_size: int = 0
) -> float:
    """Return the seconds between updates in the steady state; the arguments are those of `simulate`."""
    warm_up, measured = (_whole_rounds(count, round_size) for count in (WARM_UP, MEASURED))
    spans = simulate(chain, interlock, contention, num_batches=warm_up + measured, round_size=round_size)
    turns = [span.end for span in spans if span.kind == "turn"]
    return (turns[-1] - turns[warm_up - 1]) / measured


def _whole_rounds(count: int, round_size: int) -> int:
    return count if round_size == 0 else -(-count // round_size) * round_size


class _Simulation:
    def __init__(
        self, chain: Chain, interlock: Interlock, contention: Contention, num_batches: int, round_size: int
    ) -> None:
        self._chain, self._interlock, self._contention = chain, interlock, contention
        self._num_batches, self._round_size = num_batches, round_size
        self._positions = [-1] * num_batches  # -1: the forward is not done
        self._done = chain.num_blocks + 1
        self._next = (0, 1)  # the batch and block whose forward is next
        self._oldest = 0  # the oldest batch whose turn is not done
        self._running: list[_Work] = []
        self._now = 0.0

    def run(self) -> list[Span]:
        spans: list[Span] = []
        while self._oldest < self._num_batches:
            self._start_all()
            ended = self._advance()
            spans += ended
            for span in ended:
                self._finish(span)
        return spans

    def _start_all(self) -> None:
        busy = {work.batch for work in self._running}
        batch, block = self._next
        blocked = batch == self._num_batches or any(work.kind == "forward" for work in self._running)
        if not blocked and self._may_start(batch, block):
            self._start(batch, "forward", block, self._chain.forward_seconds[block - 1])
        for number in range(self._oldest, min(batch, self._num_batches)):
            position = self._positions[number]
            if number in busy or position < 0:
                continue
            if position < self._chain.num_blocks:
                block = self._chain.num_blocks - position
                self._start(number, "backward", block, self._chain.backward_seconds[block - 1])
            elif position < self._done and number == self._oldest:
                self._start(number, "turn", 0, self._chain.update_seconds)

    def _may_start(self, batch: int, block: int) -> bool:
        if block == 1:
            if batch >= self._interlock.num_waves and self._oldest <= batch - self._interlock.num_waves:
                return False
            if self._round_size and batch % self._round_size == 0 and self._oldest < batch:
                return False
        entry = self._interlock.entries[block - 1]
        return all(
            batch < back or self._positions[batch - back] >= position for back, position in enumerate(entry, start=1)
        )

    def _start(self, batch: int, kind: Kind, block: int, seconds: float) -> None:
        self._running.append(_Work(batch, kind, block, self._now, seconds))

    def _advance(self) -> list[Span]:
        """Move to the moment when the next work ends."""
        assert self._running, "an interlock cannot deadlock"
        others = len(self._running) - 1
        slow = {
            "forward": 1 + others * (self._contention.forward - 1),
            "backward": 1 + others * (self._contention.backward - 1),
        }
        slow["turn"] = slow["backward"]
        step = min(work.left * slow[work.kind] for work in self._running)
        self._now += step
        ended: list[Span] = []
        for work in list(self._running):
            work.left -= step / slow[work.kind]
            if work.left <= 1e-12:
                self._running.remove(work)
                ended.append(Span(work.batch, work.kind, work.block, work.start, self._now))
        return ended

    def _finish(self, span: Span) -> None:
        if span.kind == "forward":
            is_last = span.block == self._chain.num_blocks
            self._next = (span.batch + 1, 1) if is_last else (span.batch, span.block + 1)
            if is_last:
                self._positions[span.batch] = 0
        else:
            self._positions[span.batch] += 1
            if span.kind == "turn":
                self._oldest += 1


Interval = tuple[float, float]
LIMITS = (0.8, 8.0)


def contention_in(events: Sequence[Event], seconds: BlockSeconds) -> Contention:
    """Estimate the factors by which forwards and backwards slow down when they overlap other work.

    Work that overlapped nothing is assumed to have run at full speed. The factor is the time spent overlapping, divided
    by the time that the remaining work would have taken alone.

    Args:
        events: The logged events of complete batches.
        seconds: The times of one batch running alone.
    """
    forwards, backwards = _work(events)
    everything = [*forwards, *backwards]
    return Contention(
        _slowdown(forwards, everything, sum(seconds.forward)),
        _slowdown(backwards, everything, sum(seconds.backward) + seconds.update),
    )


def seconds_between(events: Sequence[Event], num_waves: int) -> float:
    """Return the median time that the caller's own code takes between two forwards, once the wave is free."""
    forward_done: dict[int, float] = {}
    update_done: dict[int, float] = {}
    started: dict[int, float] = {}
    for event in sorted(events):
        if event.what == "forward_done":
            forward_done[event.batch] = event.seconds
        elif event.what == "update_done":
            update_done[event.batch] = event.seconds
        elif event.what in ("starts", "waits"):
            started.setdefault(event.batch, event.seconds)
    gaps = sorted(
        start - max(forward_done[batch - 1], update_done.get(batch - num_waves, 0.0))
        for batch, start in started.items()
        if batch - 1 in forward_done
    )
    return max(0.0, gaps[len(gaps) // 2]) if gaps else 0.0


def _work(events: Iterable[Event]) -> tuple[list[list[Interval]], list[list[Interval]]]:
    """Return each batch's intervals of forward work, and each batch's intervals of backward and turn."""
    batches: dict[int, list[Event]] = defaultdict(list)
    for event in sorted(events):
        batches[event.batch].append(event)
    forwards: list[list[Interval]] = []
    backwards: list[list[Interval]] = []
    for history in batches.values():
        moments = {event.what: event.seconds for event in history}
        if not {"starts", "forward_done", "backward_done", "updates", "update_done"} <= moments.keys():
            continue
        forwards.append([(one.seconds, other.seconds) for one, other in pairwise(history) if one.what == "starts"])
        backwards.append(
            [(moments["forward_done"], moments["backward_done"]), (moments["updates"], moments["update_done"])]
        )
    return forwards, backwards


def _slowdown(mine: list[list[Interval]], everything: list[list[Interval]], alone: float) -> float:
    overlapped = free = 0.0
    for batch in mine:
        others = [interval for other in everything if other is not batch for interval in other]
        for start, end in batch:
            covered = _covered(start, end, others)
            overlapped += covered
            free += end - start - covered
    worked = alone * len(mine) - free  # the time that the overlapped work would take alone
    if worked <= 0.1 * alone * len(mine):
        return 1.0  # too little overlap for an estimate
    return min(max(overlapped / worked, LIMITS[0]), LIMITS[1])


def _covered(start: float, end: float, others: Iterable[Interval]) -> float:
    """Return the length of the part of an interval that any of the ``others`` covers."""
    covered, reached = 0.0, start
    for first, last in sorted(others):
        until = min(last, end)
        if until > max(first, reached):
            covered += until - max(first, reached)
            reached = until
    return covered
