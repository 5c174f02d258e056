"""Records when a rank computes, sends and updates, by wrapping the functions that do so."""

import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist

from wavelet.exchange.transport.channel import Flight
from wavelet.exchange.transport.transfer import Transfer
from wavelet.tools.bench.two_ranks.systems import RankSystem
from wavelet.waves.executor import Executor

Span = tuple[float, float]


def record(system: RankSystem, batches: Sequence[Any]) -> dict[str, Any]:
    """Train with fused SGD from an empty pipeline to a drain, and return the spans of each activity in seconds.

    ``sending`` has a list for each exchange, with each message's span from being queued to having arrived. With exact
    waves, a span of ``computing`` includes the forward's pauses, which ``waiting`` lists.
    """
    computing: list[Span] = []
    updating: list[Span] = []
    waiting: list[Span] = []
    sending: dict[int, list[Span]] = {}
    arrivals: dict[Transfer, Future[None]] = {}
    note_started, start_transfer, wait_for_transfer = Flight.started, Transfer.__init__, Transfer.wait

    def now() -> float:
        return round(time.perf_counter() - origin, 4)

    def recording(function: Callable[..., Any], spans: list[Span]) -> Callable[..., Any]:
        def wrapper(*arguments: Any, **keywords: Any) -> Any:
            start = now()
            result = function(*arguments, **keywords)
            spans.append((start, now()))
            return result

        return wrapper

    def started(flight: Flight, number: int, work: dist.Work) -> None:
        start, spans = now(), sending.setdefault(flight.exchange, [])
        is_header = number == 0
        if not is_header:
            work.get_future().add_done_callback(lambda _: spans.append((start, now())))
        note_started(flight, number, work)

    def start_and_watch(transfer: Transfer, *arguments: Any) -> None:
        """Only a wait shows when a transfer ends, so another thread waits for each one at once."""
        start_transfer(transfer, *arguments)
        arrivals[transfer] = watcher.submit(recording(wait_for_transfer, sending[max(sending)]), transfer)

    with (
        ThreadPoolExecutor(1) as watcher,
        patch.object(Executor, "run", recording(Executor.run, computing)),
        patch.object(torch, "_fused_sgd_", recording(torch._fused_sgd_, updating)),
        patch.object(Flight, "started", started),
        patch.object(Transfer, "__init__", start_and_watch),
        patch.object(Transfer, "wait", recording(lambda transfer: arrivals.pop(transfer).result(), waiting)),
    ):
        dist.barrier()
        origin = time.perf_counter()
        for batch in batches:
            system.step(batch)
        system.drain()
    spans = {"computing": computing, "sending": list(sending.values()), "updating": updating, "waiting": waiting}
    return {"seconds": now(), **spans}
