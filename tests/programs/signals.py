"""Sending a program a signal at a seeded moment. Its handler does what a repeated call of a step would undo or stop."""

import logging
import random
import signal
import sys
from contextlib import contextmanager
from functools import partial

import torch

from tests.support.logs import Log

NUMBER = getattr(signal, "SIGUSR1", signal.SIGABRT)  # Lightning would stop at SIGTERM
MAX_CALLS_OF_LOSS = 14
"""About as many as a program has, with its checks and audits."""
MAX_PYTHON_CALLS = 3000
"""About as many as lie between two calls of the loss, so that the signal may also come in a backward or in Wavelet."""


class Sender:
    """A trace function that raises the signal at some Python call after some call of the loss has begun."""

    def __init__(self, seed, loss):
        draw = random.Random(f"signal {seed}")
        self._code = type(loss).__call__.__code__
        self._losses_left = draw.randint(1, MAX_CALLS_OF_LOSS)
        self._calls_left = round(MAX_PYTHON_CALLS ** draw.random())  # most moments are inside the loss
        self.has_sent = False

    def __call__(self, frame, *_):
        if self._losses_left:
            self._losses_left -= frame.f_code is self._code
            return
        self._calls_left -= 1
        if not self._calls_left:
            sys.settrace(None)
            self.has_sent = True
            signal.raise_signal(NUMBER)


class Handler:
    """Notes the signal in state that the step reaches, logs, draws a random number, and reads the weights."""

    def __init__(self, side):
        self._side = side
        self._logger = logging.Logger("script")
        self._logger.addHandler(logging.NullHandler())
        self.seen = Log()

    def __call__(self, *_):
        self._side.loss.signals.append("signal")
        self._side.model.has_signal = True
        self._logger.info("a signal has come")
        torch.rand(())
        self.seen.append(_dtypes_in(self._side.model))


@contextmanager
def with_signal(side):
    """Surround the run of one side of a program, and assert that the handler has run once and to its end."""
    seed, handler = side.program.seed, Handler(side)
    installed = random.Random(f"handler {seed}").choice([handler, handler.__call__, partial(handler)])
    sender, dtypes = Sender(seed, side.loss), _dtypes_in(side.model)
    side.model.has_signal = False
    previous = signal.signal(NUMBER, installed)
    tracer = sys.gettrace()
    sys.settrace(sender)  # the engine has a profile function of its own
    try:
        yield
    finally:
        sys.settrace(tracer)
        left = signal.signal(NUMBER, previous)
    where = f"the signal handler of {side.program}"
    assert left is installed, where
    assert list(handler.seen) == [dtypes] * sender.has_sent, where
    assert side.loss.signals == ["signal"] * sender.has_sent, where
    assert side.model.has_signal == sender.has_sent, where


def _dtypes_in(model):
    return [tensor.dtype for tensor in model.state_dict().values()]
