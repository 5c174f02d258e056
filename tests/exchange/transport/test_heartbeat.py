"""The heartbeat never blocks a rank when the store itself has failed."""

import threading
import time
from types import SimpleNamespace

import pytest

from tests.support.processes import until
from wavelet.exchange.errors import ExchangeError
from wavelet.exchange.transport import heartbeat as module
from wavelet.exchange.transport.heartbeat import Heartbeat


class Store:
    """A store of this process, which stops answering on command."""

    def __init__(self):
        self.values, self.cut = {}, threading.Event()

    def _answer(self):
        while self.cut.is_set():
            time.sleep(0.01)

    def set(self, key, value):
        self._answer()
        self.values[key] = value

    def get(self, key):
        self._answer()
        return self.values[key]

    def check(self, keys):
        self._answer()
        return all(key in self.values for key in keys)

    def compare_set(self, key, old, new):
        self._answer()
        return self.values.setdefault(key, new)

    def add(self, key, amount):
        self._answer()
        self.values[key] = self.values.get(key, 0) + amount
        return self.values[key]


@pytest.fixture
def store(monkeypatch, no_thread_left):  # which looks after this one has waited
    found = Store()
    monkeypatch.setattr(Heartbeat, "_connect", lambda self: found)
    monkeypatch.setattr(module, "SECONDS", 0.05)
    monkeypatch.setattr(module, "_PATIENCE", 0.3)
    yield found
    found.cut.clear()
    until(lambda: not any(thread.name == "wavelet heartbeat" for thread in threading.enumerate()))


def pulse_of(rank, failures=None, doing="training"):
    group = SimpleNamespace(rank=lambda: rank, size=lambda: 2)
    return Heartbeat(
        group, "run", lambda: {"batches": 7, "doing": doing}, (failures if failures is not None else []).append
    )


def test_a_store_that_never_answers_is_itself_the_explanation(store):
    heartbeat = pulse_of(1)
    store.cut.set()
    error = heartbeat.explain(RuntimeError("[pair.cc:5] Timed out waiting 57000ms"))
    assert isinstance(error, ExchangeError)
    assert error.suspect == 0
    assert "the host of rank 0 is gone or cut off (Timed out waiting 57000ms)" in str(error)
    heartbeat.tell("never mind")  # returns
    heartbeat.stop(together=False)


def test_the_rank_without_signs_is_named_with_what_it_did_last(store):
    other, heartbeat = pulse_of(1, doing="in the backward of batch 6"), pulse_of(0)
    until(lambda: "sign 1" in store.values)
    other.stop(together=False)
    error = heartbeat.explain(RuntimeError("Connection closed by peer"))
    assert error.suspect == 1
    assert "rank 1 sends no heartbeat; it was last seen in the backward of batch 6" in str(error)
    heartbeat.stop(together=False)


def test_a_rank_that_says_why_it_stops_is_believed_once(store):
    heard = []
    failing, heartbeat = pulse_of(1), pulse_of(0, heard)
    failing.tell("KeyError: 'a'")
    failing.tell("a second thought")
    failing.stop(together=False)
    until(lambda: heard)
    heartbeat.stop(together=False)
    assert str(heard[0]) == "rank 1 has stopped: KeyError: 'a'"


def test_ranks_leave_together(store):
    first, second = pulse_of(0), pulse_of(1)
    leaving = threading.Thread(target=first.stop, kwargs={"together": True})
    leaving.start()
    second.stop(together=True)
    leaving.join()
    assert store.values["closed"] == 2
