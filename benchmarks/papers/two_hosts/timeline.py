"""Records when a rank computes, sends and updates, by wrapping the functions that do so."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist

from papers.two_hosts.systems import System
from wavelet.engine.synchronous.attempts.attempt import Attempt
from wavelet.exchange.transport.channel import Flight


def record(system: System, batches: Sequence[Any]) -> dict[str, Any]:
    """Train with fused SGD from an empty pipeline to a drain, and return the spans of each activity in seconds.

    ``sending`` has a list for each exchange, with each collective's span from being queued to having arrived.
    """
    computing: list[tuple[float, float]] = []
    updating: list[tuple[float, float]] = []
    sending: dict[int, list[tuple[float, float]]] = {}
    note_started = Flight.started

    def now() -> float:
        return round(time.perf_counter() - origin, 4)

    def recording(function: Callable[..., None], spans: list[tuple[float, float]]) -> Callable[..., None]:
        def wrapper(*arguments: Any, **keywords: Any) -> None:
            start = now()
            function(*arguments, **keywords)
            spans.append((start, now()))

        return wrapper

    def started(flight: Flight, number: int, work: dist.Work) -> None:
        is_header = number == 0
        if not is_header:
            start, spans = now(), sending.setdefault(flight.exchange, [])
            work.get_future().add_done_callback(lambda _: spans.append((start, now())))
        note_started(flight, number, work)

    with (
        patch.object(Attempt, "run", recording(Attempt.run, computing)),
        patch.object(torch, "_fused_sgd_", recording(torch._fused_sgd_, updating)),
        patch.object(Flight, "started", started),
    ):
        dist.barrier()
        origin = time.perf_counter()
        for batch in batches:
            system.step(batch)
        system.drain()
    return {"seconds": now(), "computing": computing, "sending": list(sending.values()), "updating": updating}
