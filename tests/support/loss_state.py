"""Restores what a loss function reaches at the end of a block, as the engine does after an extra call."""

from contextlib import contextmanager

from wavelet.safety.state.loss_state import LossState


@contextmanager
def restoring(loss, model):
    state = LossState(loss, model)
    try:
        yield state
    finally:
        state.restore()
