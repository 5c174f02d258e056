"""The largest rate that a rule bears: formulas, and what the serial loop does on both sides of it."""

import math

import pytest
import torch
from torch import nn

from tests.support import oracle
from wavelet.engine.measure import rate_times_curvature
from wavelet.optimizers.stability import contraction, largest_stable
from wavelet.waves.update_rules import RULES

CURVATURE = 2.5


@pytest.mark.parametrize("waves", [1, 2, 3, 4])
def test_delays_have_the_limit_of_the_formula(waves):
    """Yu, Chen and Poor: 2·sin(π / (2(2d + 1))) for a delay d."""
    assert largest_stable("delayed", waves) == pytest.approx(2 * math.sin(math.pi / (2 * (2 * waves - 1))), abs=1e-5)


def test_many_short_delays_are_a_long_one():
    """ẋ = −a·x(t − τ) comes to rest for aτ below π/2."""
    assert 40 * largest_stable("delayed", 41) == pytest.approx(math.pi / 2, rel=0.02)


@pytest.mark.parametrize("delay", [1, 2, 3])
def test_the_best_rate_under_a_delay(delay):
    """d^d / (d + 1)^(d + 1), which for long delays is 1/e over the delay."""
    best = delay**delay / (delay + 1) ** (delay + 1)
    near, *others = (contraction("delayed", delay + 1, share * best) for share in (1.0, 0.9, 1.1))
    assert near < min(others)


@pytest.mark.parametrize("momentum", [0.0, 0.5, 0.9])
def test_the_plain_loop_has_that_of_the_heavy_ball(momentum):
    assert largest_stable("synchronous", 2, momentum=momentum) == pytest.approx(2 * (1 + momentum), abs=1e-5)


class Bowl(nn.Module):
    def __init__(self):
        super().__init__()
        self.place = nn.Parameter(torch.ones((), dtype=torch.float64))


def height(model, batch):
    """The parts of a batch pull a little in different directions, or all waves would stay alike."""
    return CURVATURE / 2 * model.place.square() + batch[0].mean() * model.place


@pytest.mark.ci_cases("2-options1-*")
@pytest.mark.parametrize("update", RULES)
@pytest.mark.parametrize(
    ("waves", "options"),
    [
        (2, {}),
        (2, {"momentum": 0.9}),
        (3, {"momentum": 0.5, "dampening": 0.3}),
        (2, {"momentum": 0.5, "nesterov": True}),
    ],
)
def test_the_serial_loop_comes_to_rest_below_it_alone(update, waves, options):
    limit = largest_stable(update, waves, **options) / CURVATURE
    places = []
    for share in (0.6, 1.5):
        trained = oracle.train(
            Bowl(),
            lambda parameters, rate=share * limit: torch.optim.SGD(parameters, lr=rate, **options),
            height,
            [(1e-6 * torch.linspace(-1, 1, waves),)] * 500,
            rule=update,
            waves=waves,
        )
        places.append(abs(trained.weights[0].item()))
    # Neighbours come to rest beside each other, their mean at 0.
    assert places[0] < (0.1 if update == "neighbour" else 0.01)
    assert places[1] > 1e1


def test_the_curvature_along_a_step():
    """Of a bowl it is the rate times its curvature, whatever the place; nothing is changed."""
    model = Bowl()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    found = rate_times_curvature(model, optimizer, height, (torch.zeros(2),))
    assert found == pytest.approx(0.1 * CURVATURE)
    assert model.place.item() == 1.0
