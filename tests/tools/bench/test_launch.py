"""Real worker processes: events, results, failures, and nothing left running."""

import os
import sys
import threading
from functools import partial
from pathlib import Path

import pytest
import torch

from wavelet._utils.turns import RunFailed
from wavelet.devices.allocator import allocator_in_use, environment, find_tcmalloc, standard_allocator
from wavelet.tools.bench.launch import Launch, Workers, pause, reason, send


def take_two_turns(rank):
    print("a worker may print")
    send("progress", rank=rank)
    pause("ready", rank=rank)
    return {"allocator": allocator_in_use()}


def end_or_wait(rank):
    if rank:
        print("last words", file=sys.stderr, flush=True)
        os._exit(7)
    threading.Event().wait()


def fail(rank):
    raise OSError("no more data")


def workers_of(work, allocator=None, **options):
    variables = environment(allocator or standard_allocator()) | {"PYTHONPATH": str(Path(__file__).parents[3])}
    return Workers([Launch(partial(work, rank), variables) for rank in range(2)], **options)


def test_workers_take_their_turns_together_under_their_allocator():
    allocator, notices = "tcmalloc" if find_tcmalloc() else standard_allocator(), []
    with workers_of(take_two_turns, allocator, on_notice=notices.append) as workers:
        assert workers.receive() == [{"event": "ready", "rank": rank} for rank in range(2)]
        assert workers.turn() == 2 * [{"event": "result", "allocator": allocator}]
    assert notices == [{"event": "progress", "rank": 0}]


def test_one_failing_process_ends_the_others(forked_workers):
    with pytest.raises(RunFailed, match="exit code 7") as failed, workers_of(end_or_wait) as workers:
        workers.receive()
    assert "last words" in failed.value.details


def test_an_exception_comes_back_with_its_traceback(forked_workers):
    with pytest.raises(RunFailed, match="OSError: no more data") as failed, workers_of(fail) as workers:
        workers.receive()
    assert 'test_launch.py", line' in failed.value.details


def test_reasons_are_one_line():
    assert reason(ValueError("first\nsecond")) == "ValueError: first"
    assert reason(RuntimeError("backend='inductor' raised:\n\nNo compiler")) == (
        "RuntimeError: backend='inductor' raised: No compiler"
    )
    assert reason(ValueError()) == "ValueError"


def test_environments(monkeypatch):
    monkeypatch.setattr("wavelet.devices.allocator._users", set())  # an earlier test's engine may be uncollected
    base = {"HOME": "/home", "LD_PRELOAD": "/lib/libsomething.so"}
    assert environment(standard_allocator(), base) == {"HOME": "/home"}
    with pytest.raises(ValueError, match="unknown allocator 'hoard'"):
        environment("hoard", base)
    library = find_tcmalloc()
    if library:
        assert environment("tcmalloc", base) == {"HOME": "/home", "LD_PRELOAD": str(library)}
    if "LD_PRELOAD" not in os.environ:
        assert allocator_in_use() == standard_allocator()


def test_denormals_are_flushed_by_the_setter():
    assert torch.set_flush_denormal(True)
    try:
        assert float(torch.full((), 1e-38) * 0.01) == 0.0
    finally:
        torch.set_flush_denormal(False)
