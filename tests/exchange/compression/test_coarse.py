"""Quantized sums never overflow, stay within each rank's rounding error, and propagate non-finite values."""

import math

import pytest
import torch

from wavelet.exchange.compression.gradients import Coarse


def exchanged(flats):
    coarse = Coarse(len(flats))
    largest = sum(map(coarse.largest, flats))
    packed = [coarse.pack(flat, largest) for flat in flats]
    exact = sum(each.double() for each in packed)
    sent = sum(packed)
    assert torch.equal(sent.double(), exact) or not exact.isfinite().all(), "no overflow"
    found = flats[0].clone()
    coarse.unpack(found, sent, largest)
    return found, largest


@pytest.mark.parametrize("num_ranks", [1, 2, 4, 5, 16, 17, 100])
@pytest.mark.parametrize("numel", [1, 255, 256, 1000])
def test_a_sum_is_off_by_half_a_step_a_rank_at_most(num_ranks, numel):
    generator = torch.Generator().manual_seed(num_ranks)
    scales = 10.0 ** torch.arange(num_ranks).remainder(5)
    flats = [torch.randn(numel, generator=generator) * scale for scale in scales]
    flats[0][0] = flats[0].abs().max()  # where all are largest at once, a byte is used up
    for flat in flats[1:]:
        flat[0] = flat.abs().max()
    found, largest = exchanged(flats)
    step = largest.repeat_interleave(256)[:numel] / (5 if num_ranks <= 4 else 100 if num_ranks <= 16 else 1900)
    assert ((found - sum(flats)).abs() <= step * math.ceil(num_ranks / 2)).all()


def test_zeros_stay_zeros_and_what_is_not_finite_is_seen():
    zeros = torch.zeros(300)
    assert torch.equal(exchanged([zeros, zeros])[0], zeros)
    for bad in (math.inf, math.nan):
        spoilt = zeros.clone()
        spoilt[3] = bad
        assert not exchanged([zeros, spoilt])[0].isfinite().all()
