"""A sample with most of a batch's work gets all threads."""

import pytest
import torch

import wavelet
from tests.support.texts import WORDS, Text, assert_plain, next_token
from wavelet._utils._torch import self_tests
from wavelet.testing import as_large_model


@pytest.mark.parametrize(("shorter", "microbatches", "waves"), [(20, "auto", 2), (10, "auto", 1), (10, 2, 2)])
def test_two_waves_need_similar_shares_unless_the_microbatches_are_given(shorter, microbatches, waves):
    if reason := self_tests.obstacle(self_tests.SECOND_WAVE):
        pytest.skip(reason)
    model = Text()
    is_real = torch.arange(30) < torch.tensor([[30], [shorter]])
    ids = torch.randint(1, WORDS, is_real.shape) * is_real
    batch = {"ids": ids, "attention_mask": is_real.long(), "labels": ids.where(is_real, -100)}
    with as_large_model(), wavelet.Wavelet(model, None, next_token, microbatches=microbatches, skip=False) as engine:
        assert_plain(engine, model, next_token, batch, path="split trimmed")
    assert engine.schedule.waves == waves
    assert ("one sample has most of the work" in engine.schedule.reason) == (waves == 1)
