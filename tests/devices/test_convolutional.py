"""The kernels for convolutional networks on generated shapes, against torch in float64."""

import math
import random
from functools import partial

import pytest
import torch
from torch.nn import functional as F

from tests.support.compilers import build_only_with_zig, has_kernels
from tests.support.processors import imitate
from wavelet.devices import building
from wavelet.devices.convolutional import algorithms, winograd
from wavelet.devices.convolutional.library import channels_last
from wavelet.devices.convolutional.native import ImageKernels
from wavelet.devices.convolutional.normalization import UNBOUNDED, NormSettings, Unnormalized
from wavelet.devices.convolutional.sliding_windows import SquareWindow

CHANNELS = 1, 3, 8, 15, 16, 17, 24, 32, 33, 64, 65, 130
NARROWER = {"AVX512": ("AVX2", "DEFAULT"), "AVX2": ("DEFAULT",)}


@pytest.fixture(scope="module", params=["this processor", "AVX2", "DEFAULT", "zig"])
def kernels(request):
    if building.obstacle_to_kernels() or not has_kernels():
        pytest.skip("the kernels cannot be built here")
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "zig":
            build_only_with_zig(patch)
        elif request.param in NARROWER.get(torch.backends.cpu.get_cpu_capability(), ()):
            imitate(patch, vectors=request.param)
        elif request.param != "this processor":
            pytest.skip("those are not narrower than this processor's own instructions")
        return ImageKernels()


@pytest.fixture
def draw():
    threads = torch.get_num_threads()
    torch.manual_seed(0)
    yield random.Random(0)
    torch.set_num_threads(threads)


def away_from_zero(*shape):
    """In a single channel, a value near zero could send Winograd's algorithm to its fallback."""
    values = torch.randn(shape)
    return values + 0.05 * values.sign()


def some_images(draw, channels, smallest=1):
    """Return them in any layout, perhaps with a flat region or a black border. Also choose the number of threads."""
    torch.set_num_threads(draw.randint(1, 3))
    images = away_from_zero(draw.choice([1, 2, 5]), channels, draw.randint(smallest, 13), draw.randint(smallest, 30))
    if draw.random() < 0.5:
        images[..., : images.size(3) // 2] = draw.choice([0.0, 1.5])
    return draw.choice([images, channels_last(images), images.mT.contiguous().mT])


def in_float64(function, operands, gradient):
    leaves = [None if operand is None else operand.double().contiguous().requires_grad_() for operand in operands]
    output = function(*leaves)
    output.backward(gradient.double().contiguous())
    return [output.detach(), *(None if leaf is None else leaf.grad for leaf in leaves)]


def assert_agree(found, wanted):
    for ours, exact in zip(found, wanted, strict=True):
        assert (ours is None) == (exact is None)
        if exact is not None:
            assert ours.shape == exact.shape
            assert (ours - exact).norm() <= 1e-5 * exact.norm()


WINDOWS = {
    algorithms.Winograd: [(3, 1, 0), (3, 1, 1), (3, 1, 2)],
    algorithms.Pointwise: [(1, 1, 0), (1, 2, 0), (1, 3, 0)],
    algorithms.InBlocks: [
        (1, 1, 0),
        (1, 1, 0),
        (1, 2, 0),
        (2, 1, 1),
        (2, 3, 0),
        (3, 1, 1),
        (3, 2, 0),
        (3, 2, 1),
        (4, 2, 1),
        (7, 2, 3),
    ],
    algorithms.Unfolded: [(3, 1, 1), (3, 2, 0), (3, 2, 1)],
    algorithms.Depthwise: [
        (size, stride, padding) for size in (3, 5, 7) for stride in (1, 2) for padding in range(size // 2 + 1)
    ],
}


def assert_convolves(kernels, kind, window, images, weight, bias, needs=(True, True)):
    groups = images.size(1) // weight.size(1)
    algorithm = kind(kernels, window, groups)
    output = algorithm.convolve(images, weight, bias)
    gradient = away_from_zero(*output.shape)
    wanted, *gradients, _ = in_float64(
        lambda *operands: F.conv2d(*operands, window.stride, window.padding, 1, groups),
        (images, weight, bias),
        gradient,
    )
    gradients = [each if is_needed else None for each, is_needed in zip(gradients, needs, strict=True)]
    assert_agree([output, *algorithm.gradients(gradient, images, weight, needs)], [wanted, *gradients])


@pytest.mark.parametrize("kind", WINDOWS)
def test_convolutions(kernels, draw, kind, monkeypatch):
    is_depthwise = kind is algorithms.Depthwise
    monkeypatch.delattr(algorithms.DirectSum, "convolve")  # nothing may fall back to torch
    monkeypatch.delattr(algorithms.DirectSum, "gradients")
    for _ in range(150 if kind in (algorithms.Depthwise, algorithms.InBlocks) else 50):
        monkeypatch.setattr(winograd, "MAX_SMALL_FILTERS", draw.choice([0, math.inf]))
        window = SquareWindow(*draw.choice(WINDOWS[kind]))
        channels = draw.choice(
            [count for count in CHANNELS if not is_depthwise or kernels.depthwise.takes(count, window)]
        )
        images = some_images(draw, channels, max(1, window.size - 2 * window.padding))
        filters = (channels, 1) if is_depthwise else (draw.choice(CHANNELS), channels)
        weight = torch.randn(*filters, window.size, window.size)
        bias = draw.choice([None, torch.randn(2 * len(weight))[::2]])
        needs = draw.choice([(True, True), (True, False), (False, True)])
        assert_convolves(kernels, kind, window, images, draw.choice([weight, channels_last(weight)]), bias, needs)


@pytest.mark.parametrize("kind", [algorithms.Depthwise, algorithms.InBlocks])
def test_convolutions_that_normalize_their_input_again(kernels, draw, kind):
    is_depthwise = kind is algorithms.Depthwise
    for _ in range(60):
        window = SquareWindow(*draw.choice(WINDOWS[kind] if is_depthwise else [(1, 1, 0)]))
        channels = draw.choice(
            [count for count in CHANNELS if not is_depthwise or kernels.depthwise.takes(count, window)]
        )
        images = some_images(draw, channels, max(3, window.size - 2 * window.padding))
        scale, shift, bounds = torch.randn(channels), torch.randn(channels), draw.choice([UNBOUNDED, (0, 1.5)])
        statistics = kernels.normalization.measure(NormSettings(None, 1e-5), images, scale, shift).statistics
        activated = F.batch_norm(images, None, None, scale, shift, training=True).clamp(*bounds)
        filters = (channels, 1) if is_depthwise else (draw.choice(CHANNELS), channels)
        weight, groups = torch.randn(*filters, window.size, window.size), channels if is_depthwise else 1
        gradient = torch.randn(len(images), len(weight), *window.output_sides(images.shape))
        convolve = partial(F.conv2d, stride=window.stride, padding=window.padding, groups=groups)
        origin = Unnormalized(statistics, *bounds)
        found = kind(kernels, window, groups).gradients_behind(gradient, images, origin, weight, (True, True))
        assert_agree(found, in_float64(convolve, (activated, weight), gradient)[1:])


@pytest.mark.parametrize("max_small_filters", [0, math.inf])
def test_winograd_over_many_blocks(kernels, draw, max_small_filters, monkeypatch):
    monkeypatch.setattr(winograd, "MAX_SMALL_FILTERS", max_small_filters)
    operands = torch.rand(3, 70, 45, 50), torch.randn(40, 70, 3, 3), None
    assert_convolves(kernels, algorithms.Winograd, SquareWindow(3, 1, 1), *operands)


def test_products_in_the_kernel_for_amd_processors(kernels, draw, monkeypatch):
    monkeypatch.setattr(algorithms.products, "is_faster_than_torch", lambda: True)
    operands = torch.randn(3, 70, 9, 11), torch.randn(40, 70, 1, 1), torch.randn(40)
    assert_convolves(kernels, algorithms.Pointwise, SquareWindow(1, 2, 0), *operands)


@pytest.mark.parametrize("has_bias", [False, True])
def test_a_black_window_gives_exactly_the_bias_so_that_no_relu_switches(kernels, draw, has_bias):
    images = torch.randn(4, 24, 14, 17) * (torch.rand(4, 1, 14, 17) < 0.1)
    weight, bias = torch.randn(24, 24, 3, 3), torch.randn(24) * has_bias
    is_black = F.max_pool2d(images.abs().sum(1, keepdim=True), 3, 1, 1) == 0
    output = kernels.winograd.convolve(images, weight, bias if has_bias else None, 1)
    assert torch.equal(output == bias[:, None, None], is_black.expand_as(output))


@pytest.mark.parametrize("value", [math.inf, -math.inf, math.nan])
def test_an_infinity_reaches_only_its_own_windows(kernels, draw, value):
    images, gradient, weight = torch.randn(2, 24, 9, 9), torch.randn(2, 24, 9, 9), torch.randn(24, 24, 3, 3)
    images[0, 3, 4, 5] = gradient[1, 7, 2, 2] = value
    algorithm = algorithms.Winograd(kernels, SquareWindow(3, 1, 1))
    found = algorithm.convolve(images, weight, None), *algorithm.gradients(gradient, images, weight, (True, True))
    wanted = in_float64(lambda *operands: F.conv2d(*operands, padding=1), (images, weight), gradient)
    torch.testing.assert_close(found, wanted, rtol=1e-5, atol=1e-4, equal_nan=True, check_dtype=False)


@pytest.mark.parametrize("huge", ["gradient", "images"])
@pytest.mark.parametrize("needs_images", [False, True])
def test_huge_values_that_meet_only_zeros_leave_no_error(kernels, draw, huge, needs_images):
    images, gradient, weight = torch.randn(2, 24, 14, 14), torch.randn(2, 24, 14, 14), torch.randn(24, 24, 3, 3)
    large, black = (gradient, images) if huge == "gradient" else (images, gradient)
    large[..., 6:9, 6:9] *= 1e6
    black[..., 5:10, 5:10] = 0
    algorithm = algorithms.Winograd(kernels, SquareWindow(3, 1, 1))
    output = algorithm.convolve(images, weight, None)
    of_images, of_weight = algorithm.gradients(gradient, images, weight, (needs_images, True))
    wanted = in_float64(lambda *operands: F.conv2d(*operands, padding=1), (images, weight), gradient)
    assert_agree([output * black, of_weight], [wanted[0] * black, wanted[2]])
    if needs_images:
        assert_agree([of_images * black], [wanted[1] * black])


def test_filters_that_are_masked_or_count_pixels_get_an_exact_sum(draw):
    def algorithm_of(weight):
        return algorithms.algorithm_for(torch.empty(8, 32, 64, 64), weight, SquareWindow(3, 1, 1), 1)

    learned = torch.randn(32, 32, 3, 3)
    learned[0] = 0  # a dead channel
    assert algorithm_of(learned) is algorithms.Winograd
    for designed in torch.ones_like(learned), learned.tril(), learned.tril(1), learned.sign():
        assert algorithm_of(designed) is algorithms.DirectSum


def test_max_pooling_breaks_ties_and_passes_nans_as_torch_does(kernels, draw):
    for _ in range(50):
        window = SquareWindow(
            *draw.choice([*WINDOWS[algorithms.Depthwise], (1, 2, 0), (2, 2, 0), (2, 2, 1), (15, 1, 7)])
        )
        images = some_images(draw, draw.choice(CHANNELS), max(1, window.size - 2 * window.padding)).round()
        images[images == 0] = draw.choice([0, math.nan, math.inf, -math.inf])
        output, winners = kernels.windows.pool(images, window)
        gradient = torch.randn(output.shape)
        wanted, of_images = in_float64(lambda leaf, window=window: F.max_pool2d(leaf, *window), [images], gradient)
        torch.testing.assert_close(output, wanted.float(), rtol=0, atol=0, equal_nan=True)
        assert_agree([kernels.windows.pool_gradient(gradient, winners, images.shape, window)], [of_images])


def assert_normalizes(kernel, settings, images, weight, bias, residual, bounds):
    running = torch.randn(images.size(1)), torch.rand(images.size(1)) + 0.1
    norm = kernel.measure(settings, images, weight, bias, running)
    before = output = kernel.normalize(norm).add_(0 if residual is None else residual)
    passed = None
    if bounds:
        output, passed = kernel.clamp(norm, before, bounds, in_place=False)

    def in_torch(images, weight, bias, residual):
        weight = images.new_ones(images.size(1)) if weight is None else weight
        if settings.groups:
            values = F.group_norm(images, settings.groups, weight, bias)
        else:
            values = F.batch_norm(images, *(each.double() for each in running), weight, bias, not settings.is_fixed)
        values = values if residual is None else values + residual
        # The ReLU switches by our values, or one that is nearly zero could fail the test.
        return (
            values.where((before > bounds[0]) & (before < bounds[1]), values.detach().clamp(*bounds))
            if bounds
            else values
        )

    operands, gradient = (images, weight, bias, residual), torch.randn(images.shape)
    found = kernel.gradients(norm, gradient, passed, [operand is not None for operand in operands])
    assert_agree([output, *found], in_float64(in_torch, operands, gradient))
    return norm


def test_normalizations(kernels, draw):
    for _ in range(100):
        channels = draw.choice(CHANNELS)
        groups = draw.choice([None, draw.choice([count for count in range(1, channels + 1) if channels % count == 0])])
        settings = NormSettings(groups, 1e-5, is_fixed=groups is None and draw.random() < 0.4)
        images = some_images(draw, channels, smallest=3)
        weight, bias = (draw.choice([None, torch.randn(2 * channels)[::2]]) for _ in range(2))
        bounds = draw.choice([None, (0, math.inf), (-0.5, 1)])
        residual = bounds and draw.choice([None, torch.randn(images.shape)])
        assert_normalizes(kernels.normalization, settings, images, weight, bias, residual, bounds)


def test_normalizations_with_silu(kernels, draw):
    kernel = kernels.normalization
    for _ in range(30):
        channels = draw.choice(CHANNELS)
        images, weight, bias = some_images(draw, channels, smallest=3), 3 * torch.randn(channels), torch.randn(channels)
        gradient, needs_images = torch.randn(images.shape), draw.random() < 0.7
        norm = kernel.measure(NormSettings(1, 1e-5), images, weight, bias)
        output, of_images, *of_parameters = in_float64(
            lambda images, *vectors: F.silu(F.group_norm(images, 1, *vectors)), (images, weight, bias), gradient
        )
        fused, apart = kernel.normalize(norm, has_silu=True), kernel.silu(norm, kernel.normalize(norm), in_place=True)
        found = kernel.gradients(norm, gradient, None, (needs_images, True, True, False), has_silu=True)
        assert_agree(
            [fused, apart, *found], [output, output, of_images if needs_images else None, *of_parameters, None]
        )


def test_silu_is_torchs_for_any_value(kernels):
    extremes = torch.tensor([math.inf, -math.inf, math.nan, 1e30, -1e30, 0.0, 1e-30, -1e-30])
    values = channels_last(torch.cat([extremes, torch.linspace(-100, 100, 39_992)]).view(1, 8, 50, 100))
    norm = kernels.normalization.measure(NormSettings(1, 1e-5), values, None, None)
    found = kernels.normalization.silu(norm, values, in_place=False)
    torch.testing.assert_close(found, F.silu(values.double()).float(), rtol=5e-7, atol=1e-35, equal_nan=True)


def test_statistics_stay_accurate_over_many_pixels_far_from_zero(kernels, draw):
    images = torch.randn(8, 3, 200, 200) + 50
    images[:, 0] = 0.1
    norm = assert_normalizes(kernels.normalization, NormSettings(None, 1e-5), images, None, None, None, None)
    assert_agree(norm.mean_and_variance()[::-1], torch.var_mean(images.double(), (0, 2, 3), correction=0))


@pytest.mark.parametrize("is_fixed", [False, True])
def test_an_infinity_in_a_normalization_spreads_as_in_torch(kernels, draw, is_fixed):
    def in_torch(images):
        return F.batch_norm(images, *(each.double() for each in running), training=not is_fixed).relu()

    images, gradient, running = torch.randn(2, 5, 4, 4), torch.randn(2, 5, 4, 4), (torch.zeros(5), torch.ones(5))
    images[0, :3, 1, 1] = torch.tensor([math.inf, -math.inf, math.nan])
    kernel = kernels.normalization
    norm = kernel.measure(NormSettings(None, 1e-5, is_fixed), images, None, None, running)
    output, passed = kernel.clamp(norm, kernel.normalize(norm), (0, math.inf), in_place=True)
    found = output, kernel.gradients(norm, gradient, passed, (True, False, False, False))[0]
    torch.testing.assert_close(
        found, [each.float() for each in in_float64(in_torch, [images], gradient)], equal_nan=True
    )


@pytest.mark.parametrize("needs", [(True, True), (True, False), (False, True)], ids=str)
@pytest.mark.parametrize(("channels", "groups"), [(3, 1), (20, 1), (20, 20)])
@pytest.mark.parametrize("window", [SquareWindow(3, 1, 1), SquareWindow(3, 2, 0), SquareWindow(1, 1, 0)], ids=str)
def test_slices_of_the_channels_add_up_to_torchs_convolution(window, channels, groups, needs):
    torch.manual_seed(0)
    shapes = (2, channels, 7, 6), (20, channels // groups, window.size, window.size), (20,)
    images, weight, bias = (torch.randn(shape, dtype=torch.float64, requires_grad=True) for shape in shapes)
    output = F.conv2d(images, weight, bias, window.stride, window.padding, groups=groups)
    gradient = torch.randn_like(output)
    wanted = torch.autograd.grad(output, (images, weight), gradient)

    in_slices = algorithms.InSlices(None, window, groups)
    with torch.no_grad():
        torch.testing.assert_close(in_slices.convolve(images, weight, bias), output)
        found = in_slices.gradients(gradient, images, weight, needs)
    torch.testing.assert_close(
        found, [each if is_needed else None for each, is_needed in zip(wanted, needs, strict=True)]
    )


@pytest.mark.parametrize(("size", "kind"), [(3, algorithms.InBlocks), (4, algorithms.DirectSum)])
def test_large_filters_at_a_stride_are_left_to_torch(size, kind, monkeypatch):
    imitate(monkeypatch, has_apple_unit=False)
    images, weight = torch.empty(torch.get_num_threads(), 64, 32, 32), torch.empty(128, 64, size, size)
    assert algorithms.algorithm_for(images, weight, SquareWindow(size, 2, 1), 1) is kind
