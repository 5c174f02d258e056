"""Every check tells rounding from a coupling of samples by measuring it."""

import warnings

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.engine.runner.inside.test_guards import attempting, contrast
from tests.support.texts import assert_close, assert_plain, gradients
from wavelet.decisions.refusal import Refused

pytestmark = pytest.mark.usefixtures("large_models")
LAST_BIT = 2**-23


class Amplifier(nn.Module):
    """Multiplies the rounding error of a product by ``gain``, as some pretrained encoders do by hundreds.

    Whether real products round differently in microbatches depends on the processor. So here the last bit depends on
    the number of samples. With ``coupling`` the result does so too, but in a way that no rounding explains.
    """

    def __init__(self, gain=0.0, coupling=0.0):
        super().__init__()
        torch.manual_seed(0)
        self.widen = nn.Linear(4, 64)
        self.narrow = nn.Linear(64, 4)
        self.gain = gain
        self.coupling = coupling

    def forward(self, inputs):
        hidden = self.widen(inputs)
        by_size = 1 if len(inputs) in (3, 4, 24) else -1  # the sizes that the checks take for a whole
        with torch.no_grad():
            again = F.linear(inputs.double(), self.widen.weight.double(), self.widen.bias.double())
            error = (hidden - again + by_size * LAST_BIT * again).float()
        return self.narrow((hidden * (1 + by_size * self.coupling) + self.gain * error).tanh())


def samples():
    return torch.randn(24, 4, generator=torch.Generator().manual_seed(0))


def loss(model, inputs):
    features = model(inputs)
    return {"loss": features.square().mean(), "features": features}


@pytest.mark.parametrize("audit", ["auto", None])
def test_the_gradient_check_accepts_what_other_rounding_does_too(audit):
    model = Amplifier(gain=2000)
    with wavelet.Wavelet(model, None, loss, audit=audit) as engine:
        step, plain = assert_plain(engine, model, loss, samples(), 1e-3, path="split")
    assert 1e-4 < torch.dist(step.outputs["features"], plain["features"]) / plain["features"].norm() < 1e-3


@pytest.mark.without_audits("an audit would find the coupling too")
def test_a_coupling_of_the_same_size_keeps_the_batch_whole():
    model = Amplifier(coupling=2000 * LAST_BIT)
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, samples(), path="whole")
    assert "of microbatches differs" in engine.schedule.reason


@pytest.mark.without_audits("an audit would be inconclusive, and change nothing")
def test_rounding_in_which_a_fault_could_hide_keeps_the_batch_whole():
    model = Amplifier(gain=100_000)
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, samples(), path="whole")
    assert "rounding alone changes the gradient too much" in engine.schedule.reason


def test_the_check_of_a_module_accepts_what_other_rounding_does_too():
    model = Amplifier(gain=2000)
    with attempting(model) as attempt:
        with attempt.forward(None, ()):
            value = contrast(model(samples()))
        value.backward()
    assert attempt.ran
    found = gradients(model)
    contrast(model(samples())).backward()
    assert_close(found, gradients(model), 1e-3)


def test_the_check_of_a_module_refuses_a_coupling_of_the_same_size():
    model = Amplifier(coupling=2000 * LAST_BIT)
    refusal = pytest.raises(Refused, match="depend on the other samples")
    with attempting(model) as attempt, refusal, attempt.forward(None, ()):
        model(samples())


@pytest.mark.parametrize(("gain", "coupling"), [(20_000, 0), (0, 20_000 * LAST_BIT)], ids=["rounding", "coupling"])
def test_the_asynchronous_check_warns_only_of_the_coupling(gain, coupling):
    model = Amplifier(gain, coupling)
    engine = wavelet.Wavelet(model, torch.optim.SGD(model.parameters()), loss, update="predicted", waves=2)
    with warnings.catch_warnings(record=True) as caught, engine:
        warnings.simplefilter("always")
        engine.step(samples()[:4])
    assert any("the gradient differs" in str(warning.message) for warning in caught) == bool(coupling)
