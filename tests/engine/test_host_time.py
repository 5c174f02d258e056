"""The Python code of a step stays short."""

import pytest

import wavelet
from tests.records.calls import counting_calls
from tests.support.processors import WITHOUT_BF16, imitate
from tests.support.texts import path_of
from wavelet.tools.bench import host_time


@pytest.mark.parametrize(("name", "for_each_operator"), [(host_time.ENCODER, 27), (host_time.DECODER, 42)])
def test_a_step_that_skips_makes_few_python_calls(name, for_each_operator, large_models, monkeypatch):
    # With bf16 units, each linear layer also asks whether to round its rows. With a kernel for float32 products, as on
    # AMD's AVX-512, each step also searches all modules for a large weight.
    imitate(monkeypatch, **WITHOUT_BF16)
    model, batch = host_time.narrow_model(name)
    with wavelet.Wavelet(model, None, host_time.loss_of) as engine:
        for _ in range(3):
            engine.backward(batch)
        with counting_calls() as calls:
            engine.backward(batch)
    assert path_of(engine.schedule) == "whole skipping"
    operators = host_time.count_operators(lambda: host_time.loss_of(model, batch))
    assert calls["named_modules"] < len(list(model.modules()))
    assert calls.total() < for_each_operator * operators, (calls.total() / operators, calls.most_common(10))
