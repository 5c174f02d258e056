"""Arithmetic on lists of gradients equals the plain sums of the rules, and writes only what it may."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from wavelet.devices.fingerprint import fingerprints, weighted_sums
from wavelet.devices.gradients import add_, all_finite, divide_, has_nonzero, mean_of_window, take_gradients

quick = settings(max_examples=60, deadline=None, derandomize=True)
numbers = st.floats(-8, 8, width=32)
KINDS = ("none", "dense", "sparse", "complex")


@st.composite
def windows(draw):
    """``size`` and up to ``size`` lists of gradients; each is missing, dense or sparse, and one has complex numbers."""
    size = draw(st.integers(1, 4))
    count = draw(st.integers(1, size))
    return size, [[draw(gradient(kind)) for kind in ("dense", "either", "complex")] for _ in range(count)]


@st.composite
def gradient(draw, kind):
    values = torch.tensor(draw(st.lists(numbers, min_size=6, max_size=6))).view(3, 2)
    choice = draw(st.sampled_from(["missing", "dense", "sparse"]))
    if choice == "missing":
        return None
    if kind == "complex":
        return torch.complex(values, values.flip(0))
    return values.to_sparse(1) if kind == "either" and choice == "sparse" else values


def plain(tensor):
    return tensor.to_dense() if tensor.layout != torch.strided else tensor


def expected_mean(window, size):
    """Oldest first, then divided; missing counts as zero unless all are missing."""
    means = []
    for parts in zip(*window, strict=True):
        total = None
        for part in parts:
            if part is not None:
                total = plain(part).clone() if total is None else total + plain(part)
        means.append(None if total is None else total / size)
    return means


def snapshot(window):
    return [[None if g is None else plain(g).clone() for g in gradients] for gradients in window]


def assert_equal(left, right):
    assert [g is None for g in left] == [g is None for g in right]
    for a, b in zip(left, right, strict=True):
        assert a is None or torch.equal(plain(a), plain(b))


@quick
@given(windows())
def test_the_mean_of_a_window(case):
    size, window = case
    before, expected = snapshot(window), expected_mean(window, size)
    mean = mean_of_window(window, size)
    assert_equal(mean, expected)
    kept = 1 if len(window) == size else 0
    for gradients, old in list(zip(window, before, strict=True))[kept:]:
        assert_equal(gradients, old)
    divide_(mean, 3.0)  # the mean may be written: the kept gradients must not move
    for gradients, old in list(zip(window, before, strict=True))[kept:]:
        assert_equal(gradients, old)


@quick
@given(windows())
def test_a_sum_that_takes_what_it_is_given(case):
    _, window = case
    expected = expected_mean(window, 1)
    total = [None] * 3
    for gradients in window:
        add_(total, gradients)
    assert_equal(total, expected)


@quick
@given(gradient("either"), gradient("complex"), st.booleans(), st.sampled_from([float("inf"), float("nan")]))
def test_finite_or_not(first, second, spoilt, value):
    gradients = [None, first, second]
    present = [g for g in gradients if g is not None]
    if spoilt and present and present[-1].numel():
        numbers = present[-1].coalesce().values() if present[-1].is_sparse else present[-1]
        if numbers.numel():
            numbers.view(-1)[-1] = value
            assert not all_finite(gradients)
            return
    assert all_finite(gradients)


def test_a_huge_gradient_is_finite():
    """Its norm would not be, nor would the sum of its elements."""
    assert all_finite([torch.full((1000,), 3e38), torch.full((10,), 6e4, dtype=torch.float16)])
    assert not all_finite([torch.ones(3), torch.tensor([1.0, float("nan")])])
    assert all_finite([])
    assert all_finite([None, torch.empty(0)])


def test_a_gradient_whose_norm_underflows_is_not_zero():
    assert has_nonzero(torch.full((3,), 1e-30))
    assert not has_nonzero(torch.zeros(3))


def test_gradients_are_given_up():
    parameters = [nn.Parameter(torch.ones(2)), nn.Parameter(torch.ones(1))]
    parameters[0].grad = torch.ones(2)
    assert_equal(take_gradients(parameters), [torch.ones(2), None])
    assert parameters[0].grad is None


# Fingerprints.


dtypes = st.sampled_from(
    [torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.complex64, torch.complex128, torch.int64]
)


def on_a_gpu(tensors):
    return weighted_sums(
        [torch.view_as_real(each).flatten() if each.is_complex() else each.flatten() for each in tensors]
    )


@pytest.mark.parametrize("numbers", [fingerprints, on_a_gpu])
@quick
@given(dtypes, st.sampled_from([2, 5, 1024, 1500, 5000]), st.randoms(use_true_random=False))
def test_a_fingerprint_sees_one_changed_element_and_two_exchanged_ones(numbers, dtype, count, chance):
    tensor = (torch.arange(count) % 1000 + 1).to(dtype)
    i, j = chance.sample(range(count), 2)
    one, two, exchanged = tensor.clone(), tensor.clone(), tensor.clone()
    one[i] = -one[i]
    two[i], two[j] = -two[i], -two[j]
    exchanged[i], exchanged[j] = tensor[j], tensor[i]
    prints = [numbers([each])[0] for each in (tensor, tensor.clone(), one, two, -tensor, exchanged)]
    assert prints[0] == prints[1]
    assert prints[0] not in prints[2:5]
    assert prints[0] != prints[5] or tensor[i] == tensor[j]


@pytest.mark.parametrize("numbers", [fingerprints, on_a_gpu])
def test_fingerprints_say_which_tensor_has_changed(numbers):
    tensors = [torch.randn(shape) for shape in [(3,), (0,), (), (2000, 3), (7, 5)]]
    before = numbers(tensors)
    for changed in (0, 2, 3, 4):
        others = [tensor.clone() for tensor in tensors]
        others[changed].view(-1)[-1] += 1
        assert [index for index, now in enumerate(numbers(others)) if now != before[index]] == [changed]


def test_a_fingerprint_does_not_depend_on_how_a_tensor_lies_in_memory():
    tensor = torch.randn(6, 5)
    assert fingerprints([tensor.t().contiguous().t()]) == fingerprints([tensor])


def test_a_fingerprint_does_not_lend_the_memory_to_numpy():
    weight = torch.arange(6.0)
    assert fingerprints([weight[2:], weight[:0]]) == fingerprints([torch.arange(2.0, 6.0), torch.ones(0)])
    assert weight.untyped_storage().resizable()
