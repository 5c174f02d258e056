"""Real worker processes: events, results, failures, and nothing left running."""

import os
import sys
import threading
from functools import partial
from pathlib import Path

import pytest
import torch

from wavelet._utils.turns import RunFailed
from wavelet.tools.bench.launch import Launch, Workers, pause, reason, send


def take_two_turns(rank):
    print("a worker may print")
    send("progress", rank=rank)
    pause("ready", rank=rank)
    return {"greeting": os.environ["GREETING"]}


def end_or_wait(rank):
    if rank:
        print("last words", file=sys.stderr, flush=True)
        os._exit(7)
    threading.Event().wait()


def fail(rank):
    raise OSError("no more data")


def workers_of(work, **options):
    variables = os.environ | {"PYTHONPATH": str(Path(__file__).parents[3]), "GREETING": "hello"}
    return Workers([Launch(partial(work, rank), variables) for rank in range(2)], **options)


def test_workers_take_their_turns_together_in_their_environment():
    notices = []
    with workers_of(take_two_turns, on_notice=notices.append) as workers:
        assert workers.receive() == [{"event": "ready", "rank": rank} for rank in range(2)]
        assert workers.turn() == 2 * [{"event": "result", "greeting": "hello"}]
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


def test_denormals_are_flushed_by_the_setter():
    assert torch.set_flush_denormal(True)
    try:
        assert float(torch.full((), 1e-38) * 0.01) == 0.0
    finally:
        torch.set_flush_denormal(False)
