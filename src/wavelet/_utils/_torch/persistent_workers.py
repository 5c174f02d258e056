"""Starts and stops the persistent workers of a ``DataLoader``, and calls functions in them.

A loader draws a seed whenever it starts its workers. So its shuffled order depends on whether they have run before.

Each later pass begins with a message to each worker, which sends it back. A message that is unpickled as the result of
a function therefore runs that function in the worker, after all work of the earlier pass, and returns what it found.
"""

import inspect
import pickle
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch.utils.data._utils.worker import _ResumeIteration, get_worker_info

from wavelet._utils.attributes import replaced_attributes


def is_persistent(loader: Any) -> bool:
    return bool(getattr(loader, "persistent_workers", False))


def are_running(loader: Any) -> bool:
    return is_persistent(loader) and getattr(loader, "_iterator", None) is not None


def start(loader: Any) -> None:
    """Start the workers, which draws random numbers.

    This reads a batch, since a subclass whose ``__iter__`` is a generator starts no worker until then.
    """
    next(iter(loader), None)


def stop(loader: Any) -> None:
    getattr(loader, "base_dataloader", loader)._iterator = None  # Accelerate's loaders wrap torch's


def count(loader: Any) -> int:
    """Return the number of running workers."""
    return len(getattr(loader._iterator, "_index_queues", ())) if are_running(loader) else 0


@contextmanager
def calling_at_next_pass(loader: Any, function: Callable[[int], Any]) -> Iterator[dict[int, Any]]:
    """Surround the start of a pass. Each running worker first calls ``function``, which is pickled, with its number.

    The yielded dict gets the results by those numbers.
    """
    results: dict[int, Any] = {}
    if not count(loader):
        yield results
        return
    iterator = loader._iterator
    queues, get_data = iterator._index_queues, iterator._get_data

    def put(worker: int, message: Any) -> None:
        queues[worker].put(_Call(function, worker, message.seed) if isinstance(message, _ResumeIteration) else message)

    def receive() -> Any:
        message, data = get_data()
        if isinstance(message, _Answer):
            results[message.worker] = pickle.loads(message.result)
        return message, data

    senders = [_Sender(queue, partial(put, worker)) for worker, queue in enumerate(queues)]
    with replaced_attributes(iterator, _index_queues=senders, _get_data=receive):
        yield results


def call(loader: Any, function: Callable[[int], Any]) -> dict[int, Any]:
    """Call ``function`` between two passes, as `calling_at_next_pass` would."""
    with calling_at_next_pass(loader, function) as results:
        for worker in range(count(loader)):
            loader._iterator._index_queues[worker].put(_ResumeIteration(loader._iterator._shared_seed))
        while len(results) < count(loader):
            loader._iterator._get_data()
    return results


def objects_of_this_worker() -> dict[str, object]:
    """In a function that a worker calls, return its copies of the user's objects, by their names in the loader."""
    information = get_worker_info()
    objects: dict[str, object] = {"dataset": None if information is None else information.dataset}
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "_worker_loop":
        frame = frame.f_back
    if frame is not None:  # Torch has these only as arguments of that loop.
        objects |= {"collate_fn": frame.f_locals.get("collate_fn"), "worker_init_fn": frame.f_locals.get("init_fn")}
    return objects


class _Sender:
    """A worker's queue with another ``put``."""

    def __init__(self, queue: Any, put: Callable[[Any], None]) -> None:
        self._queue = queue
        self.put = put

    def __getattr__(self, name: str) -> Any:
        return getattr(self._queue, name)


@dataclass(frozen=True)
class _Answer(_ResumeIteration):
    """The ``result`` is pickled, since torch would send its tensors through shared memory."""

    worker: int = 0
    result: bytes = b""


class _Call:
    """Becomes an `_Answer` when a worker unpickles it."""

    def __init__(self, function: Callable[[int], Any], worker: int, seed: int | None) -> None:
        self._arguments = pickle.dumps(function), worker, seed

    def __reduce__(self) -> tuple[Any, ...]:
        return _answer, self._arguments


def _answer(function: bytes, worker: int, seed: int | None) -> _Answer:
    return _Answer(seed, worker, pickle.dumps(pickle.loads(function)(worker)))
