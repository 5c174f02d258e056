"""The values that an audit puts at skipped tokens."""

import torch

from wavelet.batch.layouts import Layout
from wavelet.safety.checks.stand_ins import StandIns, write_stand_ins


def test_the_extremes_are_both_ends_of_the_real_tokens_range():
    values = torch.tensor([2.0, 1.0, 3.0, *[0.0] * 13])[:, None]
    write_stand_ins(StandIns.EXTREMES, values, Layout(values.T != 0, vocabulary=0))
    assert values[:3, 0].tolist() == [2, 1, 3]
    assert set(values[3:, 0].tolist()) == {1, 3}
