"""The safe operators are right for strides, few channels and narrow images too, and damage no memory.

The calls run in a process with the system's allocator, since the pool hides a write beyond a buffer.
"""

import itertools
import os
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torch.nn import functional as F

from tests.support.processes import completed
from wavelet.devices import allocator
from wavelet.devices.convolutional.safe import is_safe_call
from wavelet.model.graph import Graph
from wavelet.optimizations.kernels import channels_last
from wavelet.optimizations.kernels.registry import prepare_backward
from wavelet.optimizations.ledger import CHANNELS_LAST, IMAGE_KERNELS, Ledger
from wavelet.optimizations.skipping.mode import Rewriting
from wavelet.testing import as_large_model

from .test_safe import Operands

SIDES = (24, 48), (140, 3), (2, 9), (16, 1)
STRIDES = 2, (1, 2), (4, 1)


def convolutions():
    """Each generator yields a call, the shape of its images, and those of its weights."""
    for channels, sides, stride, size in itertools.product((1, 3, 15, 16, 17), SIDES, STRIDES, (1, 3)):
        filters = 20, channels, size, size
        yield partial(F.conv2d, stride=stride, padding=size // 2), (2, channels, *sides), filters
        yield partial(F.conv_transpose2d, stride=stride, padding=size // 2), (2, 20, *sides), filters
    for groups, stride in itertools.product((4, 16), STRIDES):
        yield partial(F.conv2d, stride=stride, groups=groups), (2, 16, *SIDES[0]), (32, 16 // groups, 1, 1)


def normalized_convolutions():
    """The fast convolution computes such an input again in its backward."""

    def call(images, weight, stride):
        return F.conv2d(F.batch_norm(images, None, None, training=True), weight, None, stride)

    for channels, stride in itertools.product((1, 3, 16), STRIDES):
        yield partial(call, stride=stride), (2, channels, *SIDES[0]), (20, channels, 1, 1)


def interpolations():
    modes = [{"mode": mode} for mode in ("nearest", "nearest-exact", "bilinear", "bicubic", "area")]
    modes += [{"mode": mode, "antialias": True} for mode in ("bilinear", "bicubic")]
    targets = [{"scale_factor": factor} for factor in ((0.7, 1), 1.3, 2, 2.2)] + [{"size": (5, 1)}, {"size": (1, 5)}]
    for channels, sides, mode, target in itertools.product((2, 9), SIDES[1:], modes, targets):
        yield partial(F.interpolate, **mode, **target), (2, channels, *sides)


def poolings():
    pools = F.avg_pool2d, F.max_pool2d, partial(F.max_pool2d, ceil_mode=True)
    for pool, channels, sides, stride in itertools.product(pools, (2, 17), SIDES, STRIDES):
        yield partial(pool, kernel_size=3, stride=stride, padding=1), (2, channels, *sides)


def results_of(call, shape, *weight_shapes, ledger=None):
    make = Operands(shape, None, False, torch.float32)
    mode = ledger and Rewriting(ledger)
    with mode.forward((), ()) if mode else nullcontext():
        result = call(make.images(), *(make.weight(*weight_shape) for weight_shape in weight_shapes))
        loss = (result * make.values(*result.shape)).sum()
    if mode:
        prepare_backward(mode.kernels, ledger, lambda: Graph(loss))
        assert CHANNELS_LAST in ledger.used or shape[1] == 1
    loss.backward()
    return result.detach(), *(leaf.grad for leaf in make.leaves)


def compare_all(cases):
    assert not allocator.pool_in_use()
    channels_last.calls.MIN_CONVERTED_CHANNELS = 1
    torch.set_num_threads(4)
    with as_large_model():
        for case in cases():
            print(case, flush=True)
            wanted = results_of(*case)
            for ledger in Ledger({CHANNELS_LAST}), Ledger(IMAGE_KERNELS), Ledger(IMAGE_KERNELS, is_bounded=True):
                for ours, plain in zip(results_of(*case, ledger=ledger), wanted, strict=True):
                    assert torch.dist(ours, plain) <= 1e-4 * plain.norm()


@pytest.mark.parametrize("cases", [convolutions, normalized_convolutions, interpolations, poolings])
def test_each_call_has_the_results_of_the_usual_layout(cases):
    process = completed(compare_all, cases, env=os.environ | {allocator.VARIABLE: "system"})
    assert process.returncode == 0, f"{process.stdout[-300:]}\n{process.stderr}"


@pytest.mark.parametrize(
    ("filters", "stride", "is_safe"),
    [
        ((8, 15, 1, 1), (1, 2), False),
        ((8, 16, 1, 1), 2, True),
        ((8, 3, 1, 1), 1, True),
        ((8, 3, 3, 3), 2, True),
        ((8, 1, 3, 3), (1, 2), False),
    ],
)
def test_only_some_thin_strided_convolutions_are_unsafe(filters, stride, is_safe):
    """Torch has these faults only with AVX-512, so the comparison above shows this rule only on some processors."""
    weight = torch.empty(filters)
    assert is_safe_call(F.conv2d, (None, weight, None, stride), {}) == is_safe
    assert is_safe_call(F.conv2d, (None,), {"weight": weight, "stride": stride}) == is_safe


def test_a_dilated_max_pooling_is_unsafe():
    assert [is_safe_call(F.max_pool2d, (None, 2), {"dilation": dilation}) for dilation in (1, (1, 2))] == [True, False]
