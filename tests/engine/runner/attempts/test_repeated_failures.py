"""A failure is not met again in every batch, and the attempts at one batch come to an end."""

import warnings

import pytest
import torch
from torch import nn

import wavelet
from tests.optimizations.kernels.convolutional.networks import (
    WITH_KERNELS,
    Network,
    assert_trains_plainly,
    classify,
    images,
)
from tests.optimizations.kernels.layout.test_other_code import scripted
from tests.support.logs import Log
from tests.support.refusals import watch_codes
from tests.support.texts import assert_close, gradients
from wavelet.decisions.faults import RAISE_FAULTS
from wavelet.decisions.refusal import Code, Feature
from wavelet.devices.products import native
from wavelet.engine.runner import runner
from wavelet.engine.runner.audit import spilling
from wavelet.engine.runner.audit.auditor import BatchAudit
from wavelet.engine.runner.audit.comparison import AuditAgain

pytestmark = pytest.mark.usefixtures("large_models")


def train(between, num_batches=12, **options):
    """Compare with the plain loop. Return the batches that have called the loss again, and the last schedule."""

    def loss(model, batch):
        calls.append(None)
        return classify(model, batch)

    model, plain, calls, repeated = Network(between), Network(between), Log(), []
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for number in range(num_batches):
            calls.clear()
            engine.backward(images(number))
            classify(plain, images(number)).backward()
            if len(calls) > 1:
                repeated.append(number)
    assert_close(gradients(model), gradients(plain))
    return repeated, engine.schedule


def in_an_extension(model, maps):
    with torch._C.DisableTorchFunction():
        maps.view(-1)
    return model.norm(maps)


@pytest.mark.parametrize("audit", ["auto", None])
def test_kernels_with_which_the_loss_raises_are_tried_at_growing_distances(audit, monkeypatch):
    codes = watch_codes(monkeypatch)
    repeated, _ = train(in_an_extension, audit=audit)
    assert repeated == [0, 1, 5, 8]
    assert codes[Feature.CHANNELS_LAST] is Code.RAISED


def test_they_come_back_once_the_cause_has_gone():
    def between(model, maps):
        return in_an_extension(model, maps) if model.norm.num_batches_tracked < 3 else model.norm(maps)

    _, schedule = train(between, num_batches=6)
    assert schedule.rewritten == WITH_KERNELS
    assert "is off" not in schedule.reason


def test_an_error_that_the_plain_loop_has_too_costs_nothing():
    with wavelet.Wavelet(Network(), None, classify) as engine:
        engine.backward(images())
        for _ in range(3):
            with pytest.raises(IndexError):
                engine.backward(images() | {"labels": torch.full((3,), 99)})
        engine.backward(images())
    assert engine.schedule.rewritten == WITH_KERNELS


@pytest.mark.parametrize(
    "name",
    [
        "engine.runner.audit.baseline.differences",
        "engine.runner.audit.runs.kept_outputs",
        "optimizations.kernels.convolutional.operators.algorithm_for",
    ],
)
def test_a_fault_of_our_own_is_remembered_too(name, monkeypatch):
    monkeypatch.delenv(RAISE_FAULTS)
    monkeypatch.setattr(f"wavelet.{name}", None)
    codes = watch_codes(monkeypatch)
    with pytest.warns(wavelet.ScheduleWarning, match="The fault is Wavelet's"):
        repeated, _ = train(lambda model, maps: model.norm(maps))
    assert repeated == [0, 1, 5, 8]
    assert codes[Feature.CHANNELS_LAST] is Code.OWN_FAULT


@pytest.mark.parametrize("has_plain_way", [True, False])
def test_attempts_that_give_nothing_up_come_to_an_end(has_plain_way, monkeypatch):
    def candidate(audit, choice):
        if choice.features or not has_plain_way:
            raise AuditAgain

    monkeypatch.delenv(RAISE_FAULTS)
    monkeypatch.setattr(runner, "_MAX_ATTEMPTS", 3)
    monkeypatch.setattr(BatchAudit, "candidate", candidate)
    if has_plain_way:
        expected = pytest.warns(wavelet.ScheduleWarning, match="3 attempts at one batch have failed")
    else:
        expected = pytest.raises(RuntimeError, match="every attempt at this batch has failed")
    with expected:
        assert not assert_trains_plainly(Network()).rewritten


@pytest.mark.parametrize("layer", [nn.SiLU, lambda: nn.Conv2d(32, 32, 1), lambda: nn.BatchNorm2d(32)])
def test_a_scripted_layer_passes_its_audit(layer, monkeypatch):
    def build():
        model = Network(lambda model, maps: model.scripted(model.norm(maps).tanh()))
        model.scripted = scripted(layer())
        return model

    monkeypatch.setattr(native, "is_faster_than_torch", lambda: True)  # that kernel looks at each layer's weight
    model, plain = build(), build()
    with wavelet.Wavelet(model, None, classify) as engine:
        for batch in map(images, range(3)):
            engine.backward(batch)
            classify(plain, batch).backward()
    assert (engine.schedule.rewritten, engine.schedule.audit.batch) == (WITH_KERNELS, 0), engine.schedule
    assert_close(gradients(model), gradients(plain))
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


def test_a_forward_derivative_passes_its_audit(monkeypatch):
    def between(model, maps):
        def normalized(maps):
            return nn.functional.batch_norm(maps, None, None, model.norm.weight, model.norm.bias, training=True)

        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # torch scripts its decompositions, which is deprecated
            return sum(torch.func.jvp(normalized, (maps,), (maps.flip(3),)))

    monkeypatch.setattr(spilling, "MIN_SPILLED_BYTES", 1)
    repeated, schedule = train(between, num_batches=3)
    assert (repeated, schedule.rewritten) == ([0], WITH_KERNELS), schedule
