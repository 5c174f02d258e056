"""A dropout mask follows from the random state, the shape and the position."""

import pytest
import torch
from torch.nn import functional as F

import wavelet

from ..models import IDS, MASK, REAL, Encoder, assert_close, assert_same, gradients, of_all, of_real, run


@pytest.mark.parametrize("is_eager", [False, True])
def test_the_mask_depends_on_no_hint_no_history_and_no_grad_mode(is_eager):
    def seeded(read):
        torch.manual_seed(1)
        return read(run(model)), torch.rand(1)

    def after_replay(outputs):
        of_all(outputs)
        return outputs[REAL]

    model = wavelet.optimize(Encoder(dropout=0.3, is_eager=is_eager), skip=False)
    wanted = seeded(lambda outputs: outputs[REAL])
    whole = seeded(torch.clone)
    wavelet.optimize(model)
    assert_close(seeded(lambda outputs: outputs[REAL]), wanted)
    with torch.no_grad():
        assert_close(seeded(lambda outputs: outputs[REAL]), wanted)
    assert_close(seeded(torch.clone), whole)
    for _ in range(3):  # the last of these is paused
        assert_close(seeded(after_replay), wanted)
    assert wavelet.savings(model).replays.total() == 2
    assert wavelet.savings(model).kernels["fast dropout"]


def test_the_rate_and_the_mean_are_right_and_each_call_has_another_mask():
    model = wavelet.optimize(torch.nn.Sequential(torch.nn.Dropout(0.25, inplace=True)))
    first, second = (model(torch.ones(400, 500)) for _ in range(2))
    assert first.unique().tolist() == pytest.approx([0, 4 / 3])
    assert first.mean() == pytest.approx(1, abs=0.01)
    assert (first == second).float().mean() == pytest.approx(0.25**2 + 0.75**2, abs=0.01)
    assert wavelet.savings(model).kernels["fast dropout"] == 2


@pytest.mark.parametrize("is_eager", [False, True])
@pytest.mark.parametrize("reads", [False, True])
def test_without_the_fast_dropout_the_masks_are_torchs(is_eager, reads):
    def program(model):
        outputs = model(IDS, MASK)
        return gradients(model, of_real(outputs) + (of_all(outputs) if reads else 0)), torch.rand(1)

    assert_same(program, lambda: Encoder(dropout=0.3, is_eager=is_eager), replays=reads, fast_dropout=False)


def test_outside_the_model_the_mask_is_torchs():
    assert_same(lambda model: gradients(model, of_real(F.dropout(run(model).mT, 0.5).mT)), replays=False)
