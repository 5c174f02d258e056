"""Ranks that one SIGTERM ends, wherever each of them is."""

import os
import signal
import sys
import threading
from types import SimpleNamespace

import pytest

from tests.exchange.ranks import run
from wavelet import CheckpointWarning
from wavelet.tools.cli.ranks import default_store
from wavelet.tools.cli.signals import StopSignal

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="signals")


def end_behind(rank, size, told, begun):
    """Rank ``told`` gets the signal when each rank is in the middle of its batch of ``begun``."""
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(size))
    stop = StopSignal()
    stop.watch()
    num_batches = 0
    while not stop.is_behind(num_batches):
        num_batches += 1
        if num_batches == begun[rank]:
            if rank == told:
                signal.raise_signal(signal.SIGTERM)
            default_store().wait([f"begun by {rank}"])
    stop.leave()
    return num_batches, stop.asked


@pytest.mark.distributed
@pytest.mark.parametrize("told", [0, 1])
def test_all_go_on_to_the_batch_of_the_first(told):
    assert run(end_behind, 2, told, (3, 5)) == [(5, told == 0), (5, told == 1)]


def test_a_loaders_worker_that_ends_at_the_same_moment(capfd):
    """Its SIGCHLD waits to be handled while SIGTERM is: torch's handler would raise, and Python complain of none."""

    def handler(number, frame):
        raise RuntimeError("a worker was killed")

    both, stop = {signal.SIGTERM, signal.SIGCHLD}, StopSignal()
    before = signal.signal(signal.SIGCHLD, handler)
    stop.watch()
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, both)
        for number in both:
            signal.pthread_kill(threading.get_ident(), number)  # another thread would not keep it
        signal.pthread_sigmask(signal.SIG_UNBLOCK, both)
    finally:
        stop.leave()
        signal.signal(signal.SIGCHLD, before)
    assert stop.asked
    assert capfd.readouterr().err == ""


def test_torchruns_time_limit_is_named_after_a_slow_step_and_after_ctrl_c(monkeypatch, capfd):
    now = [0.0]
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "run")
    monkeypatch.setattr("wavelet.tools.cli.signals.time", SimpleNamespace(monotonic=lambda: now[0]))
    with StopSignal() as stop, pytest.warns(CheckpointWarning, match="taken 25 s.*--shutdown-timeout") as caught:
        for seconds in 15, 15, 25, 40:
            now[0] += seconds
            stop.is_behind(0)
        signal.raise_signal(signal.SIGINT)
    assert len(caught) == 1
    assert "--shutdown-timeout" in capfd.readouterr().err
