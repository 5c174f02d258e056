"""A forward fills the memory that the backward beside it frees, and helps that backward while it waits."""

import threading

import pytest
import torch

import wavelet
from tests.support.texts import assert_close, gradients
from wavelet.devices.allocator import MemoryReuse, pool_stats, reset_peak
from wavelet.waves.backward import Backward
from wavelet.waves.overlap.valley import Gates

from .cases import classify, cnn, images


@pytest.fixture
def pool():
    reuse = MemoryReuse()
    reuse.start()
    if pool_stats() is None:
        pytest.skip("only the pool counts the bytes")
    yield
    reuse.stop()


@pytest.fixture
def late_backwards(monkeypatch):
    """The worst timing: a wave's backward begins only when the next forward waits for it, or has ended."""
    run, help, before_backward = Backward.run, Backward.help, Gates.before_backward
    may_begin, waits = threading.Event(), []

    def run_late(self):
        if threading.current_thread() is not threading.main_thread():
            assert may_begin.wait(60)
        run(self)

    def help_and_release(self, until=None):
        waits.append(until)
        may_begin.set()
        help(self, until)

    def end_forward(self, own):
        before_backward(self, own)
        if self._previous is None:
            may_begin.clear()
        else:
            may_begin.set()

    monkeypatch.setattr(Backward, "run", run_late)
    monkeypatch.setattr(Backward, "help", help_and_release)
    monkeypatch.setattr(Gates, "before_backward", end_forward)
    return waits


def peak_of(work):
    reset_peak()
    before = pool_stats().allocated
    work()
    return pool_stats().peak - before


@pytest.mark.parametrize("sizes", [(8, 8), (4, 8), (8, 4)])
def test_two_waves_stay_within_a_quarter_above_one(pool, late_backwards, sizes):
    model, batches = cnn(depth=16), [images(seed, size, pixels=32) for seed, size in enumerate(sizes)]
    one_wave = peak_of(lambda: [classify(model, batch).backward() for batch in batches])
    wanted = gradients(model)
    with wavelet.Wavelet(model, None, classify, microbatches=1) as engine:
        for _ in range(2):
            engine.backward_many(batches)
            model.zero_grad()
        two_waves = peak_of(lambda: engine.backward_many(batches))
        assert engine.schedule.batches == 2
    assert two_waves <= 1.25 * one_wave
    assert any(late_backwards), "a forward has waited"
    assert_close(gradients(model), wanted, 1e-3)


def test_a_forward_helps_outside_of_its_own_modes(late_backwards, monkeypatch):
    """It waits at its first call after each block, which is in inference mode and under autocast."""
    help, modes = Backward.help, []

    def noting(self, until=None):
        modes.append((torch.is_inference_mode_enabled(), torch.is_autocast_enabled("cpu")))
        help(self, until)

    def loss(model, batch):
        hidden = batch["images"]
        for layer in model:
            hidden = layer(hidden)
            with torch.inference_mode(), torch.autocast("cpu"):
                hidden.norm()
        return hidden.square().mean()

    monkeypatch.setattr(Backward, "help", noting)
    with wavelet.Wavelet(cnn(depth=8), None, loss, microbatches=1) as engine:
        engine.backward_many([images(seed) for seed in range(4)])
        assert engine.schedule.batches == 2
    assert len(modes) >= 2
    assert set(modes) == {(False, False)}
