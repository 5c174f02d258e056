"""Timing that no machine has by itself: what must not depend on it is run under it."""

import contextlib
import random
import threading
import time

import torch

from tests.support.logs import Unseen


def unnoticed(hook):
    """Pass a gradient hook off as Wavelet's own, since a user's would cost the second wave."""

    def call(*arguments):
        return hook(*arguments)

    call.__module__ = "wavelet.testing"
    return call


class Delays:
    """Random pauses for whoever calls it; none with seed 0, the run that the others are compared with."""

    _random = Unseen()

    def __init__(self, seed):
        self._random = random.Random(seed) if seed else None

    def __call__(self, *_):
        if self._random is not None:
            time.sleep(self._random.choice([0, 0, 0, 0.0005, 0.002, 0.004]))


@contextlib.contextmanager
def busy_cores(seed):
    """Two threads that compute for random stretches, as other programs do; none with seed 0."""

    def compute(chance):
        table = torch.ones(160, 160)
        while not over.is_set():
            until = time.monotonic() + chance.choice([0.001, 0.005, 0.02])
            while time.monotonic() < until:
                table @ table  # without the interpreter's lock
            over.wait(chance.choice([0, 0.001, 0.01]))

    over = threading.Event()
    threads = [threading.Thread(target=compute, args=(random.Random(f"{seed} {each}"),)) for each in range(2)]
    for thread in threads if seed else ():
        thread.start()
    try:
        yield
    finally:
        over.set()
        for thread in threads if seed else ():
            thread.join()
