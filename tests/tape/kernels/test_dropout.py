"""A dropout mask follows from the random state, the shape and the position."""

from contextlib import nullcontext

import pytest
import torch
from torch.autograd import forward_ad
from torch.nn import functional as F
from torch.utils.flop_counter import FlopCounterMode

import wavelet
from tests.support.optimized import unpatch_torch
from wavelet._utils._torch.patches import PATCHES
from wavelet.batch import cost
from wavelet.devices import make_own_device
from wavelet.microbatches.rehearsal import Rehearsal
from wavelet.tape.kernels.repeated_masks import CALLS_ON_TRIAL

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


class Dropping(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(32, 32)

    def drop(self, x):
        heads = x.unflatten(-1, (2, 16)).transpose(1, 2)
        attended = F.scaled_dot_product_attention(heads, heads, heads, dropout_p=0.25).transpose(1, 2).flatten(2)
        return F.dropout(attended, 0.5) + F.dropout(x, 0.25)

    def forward(self, x):
        x = self.layer(x)
        self.state = torch.get_rng_state()
        return self.drop(x)


def in_a_backward(repeat, x):
    results, leaf = [], torch.zeros((), requires_grad=True)
    leaf.register_hook(lambda _: results.append(repeat(x)))
    leaf.backward()
    return results[0]


def in_a_custom_function(repeat, x):
    return type("Repeat", (torch.autograd.Function,), {"forward": staticmethod(lambda _, x: repeat(x))}).apply(x)


PLACES = {
    "outside any module": lambda repeat, x: repeat(x),
    "backward": in_a_backward,
    "custom function": in_a_custom_function,
    "jvp": lambda repeat, x: torch.func.jvp(repeat, (x,), (x,))[0],
    "inference mode": lambda repeat, x: torch.inference_mode()(repeat)(x),
}


@pytest.mark.parametrize("place", PLACES.values(), ids=PLACES)
def test_dropout_that_is_repeated_outside_a_forward_gets_the_forwards_masks(place):
    model, inputs = wavelet.optimize(Dropping()), torch.randn(4, 9, 32)
    first, after_first = model(inputs), torch.rand(1)
    assert {"fast dropout", "fast attention"} <= set(wavelet.savings(model).kernels)
    torch.set_rng_state(model.state)
    assert_close(place(model.drop, F.linear(inputs, model.layer.weight, model.layer.bias).detach()), first)
    assert torch.rand(1) == after_first


def by_dual_numbers(model, x):
    with forward_ad.dual_level():
        return forward_ad.unpack_dual(model(forward_ad.make_dual(x, x))).primal


def under_a_mode(model, x):
    with FlopCounterMode(display=False):
        return model(x)


TRANSFORMS = {
    "dispatch mode": under_a_mode,
    "jvp": PLACES["jvp"],
    "vjp": lambda model, x: torch.func.vjp(model, x)[0],
    "dual numbers": by_dual_numbers,
}


@pytest.mark.parametrize("transform", TRANSFORMS.values(), ids=TRANSFORMS)
def test_a_forward_that_repeats_a_transform_gets_its_masks(transform):
    model, inputs = wavelet.optimize(Dropping()), torch.randn(4, 9, 32, requires_grad=True)
    state = torch.get_rng_state()
    first, after_first = transform(model, inputs), torch.rand(1)
    torch.set_rng_state(state)
    assert_close(model(inputs), first)
    assert (torch.rand(1), wavelet.savings(model).kernels) == (after_first, {})
    model(inputs)
    assert {"fast dropout", "fast attention"} <= set(wavelet.savings(model).kernels)


def test_a_state_that_each_step_restores_keeps_torchs_masks():
    model, inputs = wavelet.optimize(Dropping()), torch.randn(4, 9, 32)
    optimizer, state = torch.optim.SGD([torch.ones(1)]), torch.get_rng_state()
    first = under_a_mode(model, inputs)
    for _ in range(12):  # more steps than an unused mask is remembered for
        torch.set_rng_state(state)
        assert_close(model(inputs), first)
        optimizer.step()


class DroppingFirst(Dropping):
    def forward(self, x):
        return self.inner(F.dropout(x, 0.25)) + self.drop(x)


@pytest.mark.parametrize("is_patched", [False, True])
def test_a_forward_that_repeats_a_direct_forward_gets_its_masks(is_patched):
    model, inputs = DroppingFirst(), torch.randn(4, 9, 32)
    model.inner = torch.nn.Sequential(Dropping(), torch.nn.Dropout(0.5))
    with wavelet.patch() if is_patched else nullcontext(wavelet.optimize(model)):
        state = torch.get_rng_state()
        first, after_first = model.forward(inputs), torch.rand(1)
        torch.set_rng_state(state)
        assert_close(model(inputs), first)
        assert torch.rand(1) == after_first


def test_a_rehearsal_does_not_change_the_masks_of_the_step():
    model, inputs = wavelet.optimize(Dropping()), torch.randn(4, 9, 32)
    with Rehearsal(model, make_own_device(inputs.device)):
        model.forward(inputs)
    model(inputs)
    assert {"fast dropout", "fast attention"} <= set(wavelet.savings(model).kernels)


def test_a_small_model_soon_stops_paying_for_repeated_masks(monkeypatch):
    unpatch_torch()
    monkeypatch.setattr(cost, "MIN_WORK", 1e9)
    model = wavelet.optimize(Dropping())
    for _ in range(CALLS_ON_TRIAL):
        assert PATCHES["repeated masks"].is_installed
        model(torch.ones(1, 2, 32))
    assert not PATCHES["repeated masks"].is_installed


def test_a_run_that_begins_anew_from_the_same_seed_gets_torchs_masks():
    def dropped():
        torch.manual_seed(1)
        return F.dropout(torch.ones(4, 9, 32), 0.25)

    wanted, model = dropped(), wavelet.optimize(torch.nn.Sequential(torch.nn.Linear(32, 32), torch.nn.Dropout(0.25)))
    torch.manual_seed(1)
    model(torch.ones(4, 9, 32))
    assert not torch.equal(dropped(), wanted)
    for _ in range(10):
        torch.optim.SGD(model.parameters()).step()
    assert torch.equal(dropped(), wanted)
