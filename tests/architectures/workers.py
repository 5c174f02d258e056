"""Runs each architecture in a forked process with a time limit, several at a time."""

import multiprocessing
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from multiprocessing.connection import Connection, wait
from typing import Any

Record = dict[str, Any]
Examine = Callable[[str], Iterable[Record]]


class Worker:
    """The process of one architecture, and what it has reported so far."""

    def __init__(self, name: str, examine: Examine) -> None:
        context = multiprocessing.get_context("fork")  # importing torch again would take longer than the work
        self.pipe, sender = context.Pipe(duplex=False)
        self.record: Record = {"name": name}
        self.started = time.monotonic()
        self._process = context.Process(target=report, args=(name, examine, sender), daemon=True)
        self._process.start()
        sender.close()

    def receive(self) -> bool:
        """Read what has arrived, and return whether the process has ended."""
        try:
            while self.pipe.poll():
                self.record |= self.pipe.recv()
        except EOFError:
            return True
        return False

    def finish(self, *, has_ended: bool) -> Record:
        """End the process, and return its record, in which whatever is missing has crashed."""
        self._process.kill()
        self._process.join()
        self.pipe.close()
        message = f"the process ended with status {self._process.exitcode}" if has_ended else "it ran out of time"
        return {"outcome": "crashes", "detail": message} | self.record


def report(name: str, examine: Examine, pipe: Connection) -> None:
    for part in examine(name):
        pipe.send(part)


def run_all(names: Iterable[str], examine: Examine, *, num_workers: int, timeout: float) -> Iterator[Record]:
    """Yield the records in the order in which they are finished."""
    waiting = deque(names)
    running: list[Worker] = []
    while waiting or running:
        while waiting and len(running) < num_workers:
            running.append(Worker(waiting.popleft(), examine))
        wait([worker.pipe for worker in running], max(0, running[0].started + timeout - time.monotonic()))
        for worker in running.copy():
            has_ended = worker.receive()
            if has_ended or time.monotonic() >= worker.started + timeout:
                running.remove(worker)
                yield worker.finish(has_ended=has_ended)
