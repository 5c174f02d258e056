"""A write to data that is too large to restore gets one warning, and reading it gets none."""

import operator

import numpy
import pytest
import torch

import wavelet
from tests.support.texts import path_of
from wavelet.safety.state.loss_state import MAX_BYTES
from wavelet.safety.state.reach import MAX_ITEMS

from .test_loss_state import assert_as_in_plain_loop, train

pytestmark = pytest.mark.usefixtures("large_models")
LENGTH = MAX_BYTES // 8 + 3


def count(data):
    data[77] += 1


def rotate(data):
    data[:3] = data[[1, 2, 0]]


WRITES = {
    "item": (lambda: numpy.zeros(LENGTH), count),
    "last item": (lambda: numpy.zeros(LENGTH), lambda data: numpy.add.at(data, -1, 1)),
    "same sum": (lambda: numpy.arange(LENGTH), rotate),
    "strided": (lambda: numpy.zeros((LENGTH, 3), "float32")[:, ::2], count),
    "subclass": (lambda: numpy.zeros(LENGTH).view(numpy.memmap), count),
    "together": (lambda: list(numpy.zeros((100, LENGTH // 99))), lambda data: count(data[5])),
    "bytes": (lambda: bytearray(MAX_BYTES + 1), count),
    "list": (lambda: [0] * (MAX_ITEMS + 1), count),
    "dict": (lambda: dict.fromkeys(range(MAX_ITEMS + 1), 0), count),
    "shards": (lambda: [[0] * 1000 for _ in range(200)], lambda data: count(data[5])),
}


def using(data, use):
    def effect(features):
        use(data)
        return 1

    return lambda: (effect, list)


@pytest.mark.parametrize("case", WRITES)
def test_a_write_is_reported_once(case):
    make_data, write = WRITES[case]
    with pytest.warns(wavelet.ScheduleWarning, match="'data', which is too large to restore") as caught:
        train(using(make_data(), write), is_plain=False)
    assert len(caught) == 1


@pytest.mark.parametrize("dtype", ["float64", "object", "datetime64[s]", "U3", "i1,f8", "V200000"])
def test_a_dataset_that_is_only_read_costs_no_optimization(dtype):
    data = numpy.zeros(MAX_BYTES // numpy.dtype(dtype).itemsize + 1, dtype)
    assert path_of(assert_as_in_plain_loop(using(data, operator.itemgetter(3)))[-1]) == "split skipping"


def test_with_the_remedy_the_array_is_the_plain_loops():
    def make():
        data = numpy.zeros(LENGTH)
        return lambda features: count(data) or 1, lambda: torch.from_numpy(data)

    assert_as_in_plain_loop(make, microbatches=1)
