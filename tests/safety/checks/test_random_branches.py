"""A forward that branches on a random number does so once for a batch, and one that cannot branch is still split."""

import pytest
import torch

import wavelet
from tests.support.texts import Text, assert_plain, classify, path_of, texts

pytestmark = pytest.mark.usefixtures("large_models")
RARELY = 1e-9
"""No comparison of values sees the branch."""


def schedule_with(branches):
    def loss(model, batch):
        return classify(model, batch) * (2 if branches() else 1)

    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, texts(), path={"whole skipping", "split skipping"})
    return engine.schedule


BRANCHES = {
    "scalar": lambda: torch.rand([]) < RARELY,
    "item": lambda: torch.rand(1).item() < RARELY,
    "one of several": lambda: torch.empty(4).uniform_()[2] < RARELY,
    "bernoulli": lambda: torch.bernoulli(torch.tensor(RARELY)).bool(),
    "bernoulli in place": lambda: torch.empty(1).bernoulli_(RARELY).sum() > 0,
    "normal": lambda: torch.randn(()).abs() > 100,
}


@pytest.mark.parametrize("name", BRANCHES)
def test_a_batch_whose_forward_reads_a_random_number_stays_whole(name):
    schedule = schedule_with(BRANCHES[name])
    assert path_of(schedule) == "whole skipping"
    assert "reads a random number" in schedule.reason


@pytest.mark.parametrize("branches", [lambda: torch.rand([]) < 0.0, lambda: torch.rand([]) >= 1], ids=["zero", "one"])
def test_a_layerdrop_that_is_off_is_no_obstacle(branches):
    assert path_of(schedule_with(branches)) == "split skipping"
