"""Publishes each rank's heartbeat and activity in the store, so that the others can name a rank that has failed."""

import contextlib
import json
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from wavelet._utils._torch.distributed import default_store
from wavelet.exchange.errors import ExchangeError

SECONDS = 1.0
"""The interval between two heartbeats."""
_PATIENCE = 2.5
"""Seconds in which the store must answer."""


class Heartbeat:
    """Writes this rank's heartbeat to the store every second, and checks whether another rank has failed.

    A backend notices a dead peer late, and blames a neighbouring rank (gloo#520). The store is torch.distributed's
    default store. Under torchrun the agent hosts it, so it outlives every rank.

    Args:
        group: The process group whose ranks are watched.
        name: A key prefix that is equal on all ranks and new to the store, which may outlive a restarted run.
        describe: A function that returns this rank's status: ``batches``, the number of batches submitted so far, and
            ``doing``, a description of its activity.
        on_failure: A function that the heartbeat thread calls when another rank has failed.
    """

    def __init__(
        self,
        group: dist.ProcessGroup,
        name: str,
        describe: Callable[[], dict[str, Any]],
        on_failure: Callable[[ExchangeError], None],
    ) -> None:
        self._rank, self._size = group.rank(), group.size()
        self._name = name
        # A connection serves one request at a time, so two are needed. Open both now, because connecting to a store
        # that is gone blocks for minutes.
        self._store, self._query_store = self._connect(), self._connect()
        self._describe, self._on_failure = describe, on_failure
        self._stopped = threading.Event()
        self._told = False
        self._thread = threading.Thread(target=self._beat, name="wavelet heartbeat", daemon=True)
        self._thread.start()

    def tell(self, text: str, suspect: int | None = None) -> None:
        """Publish once why this rank stops. The other ranks report the first failure that was published.

        ``text`` is the reason. ``suspect`` is the rank that is blamed, and None blames this rank.
        """
        if self._told or self._stopped.is_set():
            return
        self._told = True
        record = {"by": self._rank, "suspect": self._rank if suspect is None else suspect, "text": text}
        with contextlib.suppress(Exception):  # the store may be what has failed
            _with_timeout(lambda: self._query_store.compare_set("failed", "", json.dumps(record)))

    def explain(self, error: BaseException) -> ExchangeError:
        """Return an error that names the cause of a failed collective, after watching heartbeats for two seconds."""
        try:
            before = _with_timeout(self._heartbeats)
            time.sleep(2.2 * SECONDS)
            failed, now = _with_timeout(lambda: (self._failed(self._query_store), self._heartbeats()))
        except Exception:
            text = "the rendezvous store does not answer: the host of rank 0 is gone or cut off"
            return ExchangeError(f"{text} ({transport_line(error)}).", 0)
        if failed is not None:
            return failed
        silent = [rank for rank in now if rank != self._rank and now[rank] == before[rank]]
        if silent:
            suspect = silent[0]
            text = f"rank {suspect} sends no heartbeat; {_last_seen(now[suspect])}"
        else:
            suspect = min((rank for rank in now if rank != self._rank), key=lambda rank: now[rank].get("batches", 0))
            text = f"all ranks are alive, and rank {suspect} is furthest behind or cut off; {_last_seen(now[suspect])}"
        self.tell(text, suspect)
        return ExchangeError(f"{text} ({transport_line(error)}).", suspect)

    def stop(self, *, together: bool) -> None:
        """Stop the heartbeat thread. With ``together``, first wait briefly for the other ranks to call this too."""
        if together and not self._stopped.is_set():
            with contextlib.suppress(Exception):
                _with_timeout(self._meet)
        self._stopped.set()
        self._thread.join(SECONDS)

    def _meet(self) -> None:
        """Wait until all ranks have called this, for at most `_PATIENCE` seconds."""
        deadline = time.monotonic() + _PATIENCE
        self._query_store.add("closed", 1)
        while int(self._query_store.add("closed", 0)) < self._size and time.monotonic() < deadline:
            time.sleep(0.002)

    def _beat(self) -> None:
        number = 0
        with contextlib.suppress(Exception):  # without a store nothing can be published, and collectives fail anyway
            while not self._stopped.is_set():
                number += 1
                heartbeat = {"number": number, **self._describe()}
                self._store.set(f"sign {self._rank}", json.dumps(heartbeat))
                failed = self._failed(self._store)
                if failed is not None:
                    if not self._told:
                        self._on_failure(failed)
                    return
                self._stopped.wait(SECONDS)

    def _failed(self, store: Store) -> ExchangeError | None:
        if not store.check(["failed"]):
            return None
        record: dict[str, Any] = json.loads(store.get("failed"))
        if record["by"] == record["suspect"]:
            return ExchangeError(f"rank {record['by']} has stopped: {record['text']}", record["by"])
        return ExchangeError(f"{record['text']} (found by rank {record['by']}).", record["suspect"])

    def _heartbeats(self) -> dict[int, dict[str, Any]]:
        return {rank: self._heartbeat_of(rank) for rank in range(self._size)}

    def _heartbeat_of(self, rank: int) -> dict[str, Any]:
        key = f"sign {rank}"
        return json.loads(self._query_store.get(key)) if self._query_store.check([key]) else {}

    def _connect(self) -> Store:
        store = default_store().clone()
        store.set_timeout(timedelta(seconds=_PATIENCE))
        return PrefixStore(f"wavelet/{self._name}", store)


def _with_timeout[Result](ask: Callable[[], Result]) -> Result:
    """Return ``ask()``, which runs in its own thread because an unreachable store never answers.

    Raises:
        TimeoutError: ``ask`` raised, or took longer than `_PATIENCE` seconds.
    """
    answers: list[Result] = []

    def keep() -> None:
        with contextlib.suppress(Exception):
            answers.append(ask())

    asking = threading.Thread(target=keep, name="store asked by wavelet", daemon=True)
    asking.start()
    asking.join(_PATIENCE)
    if not answers:
        raise TimeoutError("the store does not answer")
    return answers[0]


def _last_seen(heartbeat: dict[str, Any]) -> str:
    return f"it was last seen {heartbeat['doing']}" if heartbeat else "it has never been seen"


def transport_line(error: BaseException) -> str:
    """Return the first line of the backend's error message, without its source location."""
    text = str(error).strip().splitlines()[0] if str(error).strip() else type(error).__name__
    return text.split("] ", 1)[-1].split(". This is", 1)[0]
