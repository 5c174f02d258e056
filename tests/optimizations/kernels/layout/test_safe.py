"""Each safe operator gives the plain loop's results, in every combination of layouts, sizes and frozen operands."""

import itertools
from contextlib import nullcontext

import pytest
import torch
from torch.nn import functional as F

from tests.tape.images.operator_calls import CALLS, READERS, SHAPES, Operands, given, name_of, with_unambiguous_gradient
from wavelet.decisions.refusal import Feature
from wavelet.devices.convolutional.safe import SAFE
from wavelet.model.graph import Graph
from wavelet.optimizations.kernels import channels_last
from wavelet.optimizations.kernels.registry import prepare_backward
from wavelet.optimizations.ledger import CHANNELS_LAST, Ledger
from wavelet.optimizations.skipping.mode import Rewriting

pytestmark = pytest.mark.usefixtures("large_models")


def outcome(func, call, make, read, parts=()):
    """Return the result, its strides before anything has read it, and the gradients."""
    mode = Rewriting(Ledger(parts))
    torch.manual_seed(0)
    with mode.forward((), ()) if parts else nullcontext():
        images = make.images()
        result = call(func, images, make)
        with torch._C.DisableTorchFunction():
            hidden_strides = result.stride()
            assert result is images or result.untyped_storage() is not images.untyped_storage()
            assert result is images or not result._is_view()
        features = read(result, images)
        loss = (features * make.values(*features.shape)).sum()
        del images, features
    prepare_backward(mode.kernels, mode.ledger, lambda: Graph(loss))
    if loss.requires_grad:
        loss.backward()
    return result, hidden_strides, [leaf.grad for leaf in make.leaves]


@pytest.mark.parametrize("func", sorted(SAFE, key=name_of), ids=name_of)
def test_a_safe_operator_is_the_plain_loops(func, monkeypatch):
    monkeypatch.setattr(channels_last, "MIN_CHANNELS", 1)
    monkeypatch.setattr("wavelet.devices.convolutional.calls.MIN_CONVERTED_CHANNELS", 1)
    calls = CALLS.get(func.__name__, [given()])
    cases = itertools.chain(
        itertools.product(enumerate(calls), SHAPES, (None, "images", "weights"), [False], READERS),
        itertools.product(enumerate(calls), SHAPES, (None, "images"), [True], ["tokens"]),
    )
    has_kernel = func in (torch.conv2d, F.batch_norm, F.group_norm, F.max_pool2d)
    ways = [{CHANNELS_LAST}, {CHANNELS_LAST, Feature.FAST_CONVOLUTIONS}][: 1 + has_kernel]
    has_kept_layout = False
    for (number, call), shape, frozen, are_parts, reader in cases:
        case = f"call {number} on {shape} with frozen {frozen}, {are_parts=}, read by {reader}"
        read = READERS[reader]
        try:
            wanted, _, gradients = outcome(
                func, call, Operands(shape, frozen, are_parts, torch.float64), with_unambiguous_gradient(read)
            )
        except RuntimeError as error:  # the plain loop rejects the call
            is_too_small = func in (F.pad, torch.pixel_shuffle) and 1 in shape[1:]
            if not is_too_small and "is being modified inplace" not in str(error):
                raise
            continue
        for parts in ways:
            result, hidden_strides, found = outcome(
                func, call, Operands(shape, frozen, are_parts, torch.float32), read, parts
            )
            if are_parts:  # whether a cast returns the part itself depends on the dtype
                plain, _, _ = outcome(func, call, Operands(shape, frozen, are_parts, torch.float32), read)
                assert result.squeeze().stride() == plain.squeeze().stride(), case
            else:
                assert result.stride() == wanted.stride(), case
            torch.testing.assert_close(
                {case: (result, found)}, {case: (wanted, gradients)}, rtol=1e-4, atol=1e-4, check_dtype=False
            )
            has_kept_layout |= hidden_strides != result.stride()
    is_reduction = func.__name__ in ("mean", "sum")  # whose results torch makes in the usual layout
    assert has_kept_layout or is_reduction
