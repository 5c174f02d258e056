"""Each safe operator gives the plain loop's results, in every combination of layouts, sizes and frozen operands."""

import itertools

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from wavelet.devices.convolutional import calls
from wavelet.devices.convolutional.safe import SAFE
from wavelet.tape.images.tensor import hidden_state

from .operator_calls import CALLS, READERS, SHAPES, Operands, given, name_of, with_unambiguous_gradient


class Runs(nn.Module):
    def forward(self, _, function):
        return function()


def outcome(model, func, call, make, read):
    """Return the result, whether the operator has left its input hidden, and the gradients."""

    def forward():
        images = make.images()
        result = call(func, images, make)
        is_hidden = hidden_state(images) is not None
        features = read(result, images)
        return result, is_hidden, result is images, (features * make.values(*features.shape)).sum()

    torch.manual_seed(0)
    result, is_hidden, is_input, loss = model(torch.ones(1), forward)
    if loss.requires_grad:
        loss.backward()
    return result, is_hidden, is_input, [leaf.grad for leaf in make.leaves]


@pytest.mark.parametrize("func", sorted(SAFE, key=name_of), ids=name_of)
def test_a_safe_operator_is_the_plain_loops(func, monkeypatch):
    monkeypatch.setattr(calls, "MIN_CONVERTED_CHANNELS", 1)
    numbered = list(enumerate(CALLS.get(func.__name__, [given()])))
    cases = itertools.chain(
        itertools.product(numbered, SHAPES, (None, "images", "weights"), [False], READERS),
        itertools.product(numbered, SHAPES, (None, "images"), [True], ["tokens"]),
    )
    has_kernel = func in (torch.conv2d, F.batch_norm, F.group_norm, F.max_pool2d)
    ways = [False, True] if has_kernel else [False]
    models = [wavelet.optimize(Runs(), fast_convolutions=way, fast_dropout=False) for way in ways]
    has_stayed_hidden = False
    for (number, call), shape, frozen, are_parts, reader in cases:
        case = f"call {number} on {shape} with frozen {frozen}, {are_parts=}, read by {reader}"
        read = READERS[reader]
        try:
            exact = Operands(shape, frozen, are_parts, torch.float64)
            wanted, _, _, gradients = outcome(Runs(), func, call, exact, with_unambiguous_gradient(read))
        except RuntimeError as error:  # the plain loop rejects the call
            is_too_small = func in (F.pad, torch.pixel_shuffle) and 1 in shape[1:]
            if not is_too_small and "is being modified inplace" not in str(error):
                raise
            continue
        # Whether a cast returns its input depends on the dtype.
        operands = Operands(shape, frozen, are_parts, torch.float32)
        plain, _, returns_input, plain_gradients = outcome(Runs(), func, call, operands, read)
        for model in models:
            operands = Operands(shape, frozen, are_parts, torch.float32)
            result, is_hidden, is_input, found = outcome(model, func, call, operands, read)
            assert (result.squeeze().stride(), is_input) == (plain.squeeze().stride(), returns_input), case
            assert are_parts or result.stride() == plain.stride(), case
            # An exposed tensor gets the plain loop's kernels, with the fault that the reference avoids.
            shares_fault = not is_hidden and are_close([result, *found], [plain, *plain_gradients])
            assert shares_fault or are_close([result, *found], [wanted, *gradients]), case
            has_stayed_hidden |= is_hidden
    assert has_stayed_hidden


def are_close(found, wanted):
    pairs = list(zip(found, wanted, strict=True))
    if any((ours is None) != (torchs is None) for ours, torchs in pairs):
        return False
    return all(torch.allclose(ours.double(), torchs.double(), 1e-4, 1e-4) for ours, torchs in pairs if ours is not None)
