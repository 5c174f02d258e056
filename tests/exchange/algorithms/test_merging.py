"""Checks how strategies merge means and messages against their papers' formulas, in a single process."""

import math
from statistics import NormalDist

import pytest
import torch

from wavelet.exchange import EASGD, DiLoCo, ParameterServer, ParzenSGD, PrivateGossip, Trajectory

pytestmark = pytest.mark.usefixtures("group_of_one")


def ranks(strategy, points):
    """A rank for each number, which is its weight; all began at 0."""
    made = [Trajectory(rank, len(points)) for rank in range(len(points))]
    for me, point in zip(made, points, strict=True):
        me.enter(strategy.keeps, [torch.zeros(1, dtype=torch.float64)])
        me.weights[0].fill_(point)
    return made


def mix(strategy, everyone):
    mean = sum(me.weights[0] for me in everyone) / len(everyone)
    for me in everyone:
        strategy.merge(me, [mean.clone()])


def test_with_a_constant_change_the_outer_step_of_diloco_tends_to_its_limit():
    everyone, where = ranks(strategy := DiLoCo(8, outer_lr=0.7, outer_momentum=0.9), [0, 0]), []
    for _ in range(300):
        for me, change in zip(everyone, (1.0, 3.0), strict=True):
            me.weights[0] -= change
        mix(strategy, everyone)
        where.append(everyone[0].weights[0].item())
        assert everyone[1].weights[0].item() == where[-1]
    assert where[-2] - where[-1] == pytest.approx(0.7 * 2 * (1 + 0.9 / (1 - 0.9)))


def test_diloco_without_momentum_at_rate_1_is_local_sgd():
    everyone = ranks(strategy := DiLoCo(8, outer_lr=1, outer_momentum=0), [1, 2, 6])
    mix(strategy, everyone)
    assert [me.weights[0].item() for me in everyone] == pytest.approx([3, 3, 3])


def test_easgd_keeps_the_sum_of_all_ranks_and_the_centre():
    everyone = ranks(strategy := EASGD(4, moving_rate=0.6), [1, 2, 6])
    for _ in range(5):
        mix(strategy, everyone)
        assert sum(me.weights[0].item() for me in everyone) + everyone[0].keep("centre")[0].item() == pytest.approx(9)
    strategy.close(everyone[0], None)
    assert everyone[0].weights[0] == everyone[0].keep("centre")[0]


def exchange(strategy, me, server):
    """``me`` writes to rank 0, and has the answer at once; what was sent."""
    ((receiver, letter),) = strategy.letters(me)
    letter = [each.clone() for each in letter]
    assert receiver == 0
    answer = strategy.arrived(server, me.rank, letter)
    strategy.arrived(me, None, [each.clone() for each in answer])
    return letter[0].item()


def value(tensors):
    return tensors[0].item()


def test_a_server_adds_every_change_once():
    server, *others = ranks(strategy := ParameterServer(1, moving_rate=0.5), [0, 0, 0])
    for me, change in zip(others * 2, (1.0, 3.0, 2.0, -1.0), strict=True):
        me.weights[0] += change
        assert exchange(strategy, me, server) == change
        assert value(me.weights) == value(server.keep("centre"))
    assert value(server.keep("centre")) == 0.5 * (1 + 3 + 2 - 1)


def test_what_is_learned_before_the_answer_comes_stays():
    server, me = ranks(strategy := ParameterServer(1), [0, 0])
    me.weights[0] += 4
    ((_, letter),) = strategy.letters(me)
    me.weights[0] += 1
    answer = [each.clone() for each in strategy.arrived(server, 1, letter)]
    strategy.arrived(me, None, answer)
    assert value(me.weights) == 4 / 2 + 1
    assert exchange(strategy, me, server) == 1


def test_meeting_the_centre_keeps_the_sum_of_all():
    everyone = ranks(strategy := EASGD(4, moving_rate=0.6, asynchronous=True), [1, 2, 6])
    for me in everyone * 3:
        exchange(strategy, me, everyone[0])
        assert sum(value(each.weights) for each in everyone) + value(everyone[0].keep("centre")) == pytest.approx(9)


@pytest.mark.parametrize("rate", [0.5, 1.0, 1.5])
def test_where_asynchronous_easgd_is_stable(rate):
    """On ½x², for α below (4 − 2η) / (4 − η): Zhang et al., 2015, section 3."""
    limit = (4 - 2 * rate) / (4 - rate)
    ends = []
    for share in (0.95, 1.05):
        (me,) = ranks(strategy := EASGD(1, moving_rate=share * limit, asynchronous=True), [1])
        for _ in range(600):
            ((_, letter),) = strategy.letters(me)
            answer = strategy.arrived(me, 0, [letter[0].clone()])
            me.weights[0] -= rate * me.weights[0]
            strategy.arrived(me, None, answer)
        ends.append(abs(value(me.weights)))
    assert ends[0] < 1e-3
    assert ends[1] > 1e3


def test_only_weights_that_the_own_steps_go_towards_are_taken():
    other, me = ranks(strategy := ParzenSGD(1), [10, 4])
    me.rate = 0.5
    ((receiver, letter),) = strategy.letters(other)
    assert receiver == 1
    strategy.letters(me)
    me.weights[0] += 1  # from 4 to 5: towards 10
    strategy.arrived(me, 0, letter)
    assert value(me.weights) == 5 + 0.5 / 2 * (10 - 5)
    strategy.letters(me)
    me.weights[0] -= 1
    strategy.arrived(me, 0, letter)
    assert value(me.weights) == 5.25


def test_private_gradients_are_clipped_as_a_whole_and_have_as_much_noise():
    (me,) = ranks(strategy := PrivateGossip(1, max_norm=2.0, noise=0.0), [0])
    strategy.gradient(me, gradients := [torch.full((3,), 4.0), torch.full((1,), -2.0)])
    torch.testing.assert_close(gradients, [torch.full((3,), 8 / 52**0.5), torch.full((1,), -4 / 52**0.5)])
    noise, update_done = torch.zeros(100_000), torch.zeros(2, dtype=torch.cfloat)
    PrivateGossip(1, max_norm=2.0, noise=1.5).gradient(me, [noise, torch.zeros(0), update_done])
    assert torch.view_as_real(update_done).count_nonzero() == 4
    assert noise.std().item() == pytest.approx(3, rel=0.03)
    assert abs(noise.mean().item()) < 0.1


@pytest.mark.parametrize(("noise", "passes"), [(2, 1), (8, 10), (20, 40)])
def test_epsilon_bounds_that_of_the_gaussian_mechanism(noise, passes):
    """Balle, Wang, "Improving the Gaussian Mechanism for Differential Privacy", ICML 2018, theorem 8."""
    pytest.importorskip("dp_accounting")  # which Python 3.15 does not get yet
    epsilon = PrivateGossip(1, max_norm=3.0, noise=noise).epsilon(passes, delta=1e-5)
    mu = 2 * passes**0.5 / noise

    def delta(epsilon):
        normal = NormalDist()
        return normal.cdf(mu / 2 - epsilon / mu) - math.exp(epsilon) * normal.cdf(-mu / 2 - epsilon / mu)

    assert delta(epsilon) < 1e-5 < delta(0.85 * epsilon)


@pytest.mark.parametrize("options", [{"max_norm": 1.0, "noise": 0.0}, {"max_norm": float("inf"), "noise": 0.0}])
def test_no_epsilon_without_noise_and_a_bound(options):
    with pytest.raises(ValueError, match="there is no ε"):
        PrivateGossip(1, **options).epsilon(1, 1e-5)
