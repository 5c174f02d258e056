"""The cost model of skipping follows the GPU that the model is on."""

from unittest import mock

import pytest
import torch
import transformers
from wavelet.devices.gpu_rates import possible_rates

import wavelet
from tests.emulated_cuda.api import PROPERTIES
from tests.emulated_cuda.worker import on_cuda
from tests.support.on_gpu import CUDA, batch_of, loss
from tests.support.texts import assert_plain
from wavelet.devices import move


def as_gpu(major, minor, multiprocessors):
    return mock.patch.multiple(PROPERTIES, major=major, minor=minor, multi_processor_count=multiprocessors)


@pytest.mark.parametrize(
    ("properties", "path"),
    [((7, 5, 1), "whole skipping"), ((7, 5, 40), "whole"), ((99, 0, 1), "whole")],
    ids=["a small part of a T4", "T4", "unknown"],
)
@on_cuda
def test_the_same_batch_skips_only_on_a_gpu_that_is_known_to_be_slow_enough(properties, path):
    config = transformers.BertConfig(vocab_size=50, hidden_size=384, intermediate_size=1536, num_hidden_layers=2)
    model = transformers.BertForSequenceClassification(config).to(CUDA).eval()
    with as_gpu(*properties), wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, move(batch_of("bert", 0, 32), CUDA), path=path)
    assert ("predicted to gain nothing" in engine.schedule.reason) == (path == "whole"), engine.schedule


@pytest.mark.parametrize(
    ("properties", "published"),
    [((9, 0, 114), 756e12), ((8, 9, 58), 121e12)],
    ids=["H100 PCIe", "L4"],
)
@on_cuda
def test_a_smaller_card_gets_a_little_more_than_its_published_16_bit_rate(properties, published):
    """The rates are half of the sparse ones in specs.md of https://github.com/winston-zhang-orz/gpu-specs."""
    with as_gpu(*properties):
        (rates,) = possible_rates(CUDA)
    assert published <= rates.half <= 1.25 * published


@on_cuda
def test_an_amd_gpu_is_not_taken_for_the_nvidia_card_of_the_same_capability():
    with as_gpu(99, 0, 104):
        unknown = possible_rates(CUDA)
    with as_gpu(9, 0, 104), mock.patch.object(torch.version, "hip", "6.4"):
        assert possible_rates(CUDA) == unknown


@pytest.mark.parametrize("capability", [(7, 0), (7, 5), (8, 0), (8, 6), (8, 9), (9, 0), (10, 0), (12, 0)])
@on_cuda
def test_bfloat16_has_the_rate_of_float32_before_capability_8(capability):
    with as_gpu(*capability, 30):
        (rates,) = possible_rates(CUDA)
    assert rates.in_16_bits(torch.float16) == rates.half
    assert rates.in_16_bits(torch.bfloat16) == (rates.float32 if capability[0] < 8 else rates.half)


@on_cuda
def test_a_t4_skips_in_bfloat16_as_in_float32():
    config = transformers.BertConfig(vocab_size=50, hidden_size=384, intermediate_size=1536, num_hidden_layers=2)
    model = transformers.BertForSequenceClassification(config).to(CUDA).eval()
    with as_gpu(7, 5, 4), wavelet.Wavelet(model, None, loss, autocast=torch.bfloat16) as engine:
        engine.backward(batch_of("bert", 0, 32))
    assert "predicted to gain nothing" not in engine.schedule.reason, engine.schedule
    assert engine.schedule.computed < 1, engine.schedule
