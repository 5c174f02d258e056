"""Any sequence of steps and flushes gives the result of the serial rule."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import wavelet
from tests.support.models import assert_same, batches, loss, trained_weights
from tests.support.oracle import Serial

from .user_changes import RULES, momentum, small


@given(
    st.sampled_from(RULES),
    st.sampled_from([1, 2, 3]),
    st.sampled_from([1, 2, 3]),
    st.lists(st.sampled_from(["step", "step", "step", "flush", "drain"]), min_size=4, max_size=24),
)
def test_any_sequence_of_steps_and_flushes_equals_the_serial_rule(rule, waves, accumulate, program):
    data = batches(len(program), size=6)
    torch.manual_seed(3)
    serial = Serial(small(), momentum, rule=rule, waves=waves, accumulate=accumulate)
    torch.manual_seed(3)
    expected = [serial.step(batch) if act == "step" else act == "flush" and serial.flush()
                for act, batch in zip(program, data, strict=True)]  # fmt: skip
    serial.close()
    model = small()
    torch.manual_seed(3)
    options = {"resync": None} if rule == "neighbour" else {}
    with wavelet.Wavelet(
        model, momentum(model.parameters()), loss, waves=waves, update=rule, accumulate=accumulate, **options
    ) as engine:
        for act, batch, loss_of_serial in zip(program, data, expected, strict=True):
            if act == "step":
                assert engine.step(batch).loss == loss_of_serial
            else:
                getattr(engine, act)()
    assert_same(trained_weights(model), [p.detach() for p in serial.newest[0]])


@pytest.mark.parametrize("rule", RULES)
def test_a_flush_without_an_open_round_changes_nothing(rule):
    model = small()
    with wavelet.Wavelet(model, momentum(model.parameters()), loss, update=rule) as engine:
        for batch in batches(4):
            engine.step(batch)
        engine.flush()
        weights = trained_weights(model)
        engine.flush()
        assert_same(trained_weights(model), weights)


@pytest.mark.parametrize("rule", RULES)
def test_after_a_flush_the_next_batch_sees_the_weights_that_the_user_sees(rule):
    """As one needs who samples from the model that is trained."""
    model, data = small(dropout=0.0, norm=False), batches(9, size=6)
    with wavelet.Wavelet(model, momentum(model.parameters()), loss, update=rule, waves=3) as engine:
        for batch in data:
            engine.flush()
            seen = loss(model, batch).item()
            assert engine.step(batch).loss == pytest.approx(seen)  # that of a divided batch is a mean of its parts'
