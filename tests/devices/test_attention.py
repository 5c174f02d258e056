"""Both implementations of attention against torch's in float64. ``make sanitizers`` runs this file too."""

import functools
import itertools
import math
import random
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest
import torch
from torch.nn import functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel

from tests.support.compilers import has_kernels
from wavelet._utils.native.compilers import find_compiler
from wavelet.devices.attention.function import Arguments, RangedAttention, Settings
from wavelet.devices.attention.native import NativeAttention
from wavelet.devices.attention.portable import PortableAttention
from wavelet.devices.attention.problem import Dropout, PackedRows, Ranges

EPSILON = torch.finfo(torch.float32).eps
LEAST = torch.finfo(torch.float32).min
NO_DROPOUT = Dropout()
ONE_HOT = 300.0
"""A scale that makes the softmax so."""


@functools.cache
def implementation_named(name):
    """The vectors of other machines, which have 4 or 16 lanes, are compiled to this one's instructions."""
    if name == "portable":
        return PortableAttention()
    if not has_kernels() or (name.endswith("-lanes") and find_compiler() is None):
        pytest.skip("needs a C++ compiler")
    if name == "in-parts":  # as long texts are
        return NativeAttention(max_keys_per_part=24)
    return NativeAttention([] if name == "native" else [f"-DWAVELET_LANES={name.removesuffix('-lanes')}"])


def is_in_parts(implementation):
    return isinstance(implementation, NativeAttention) and implementation is implementation_named("in-parts")


@pytest.fixture(params=["native", "in-parts", "portable"])
def implementation(request):
    return implementation_named(request.param)


@pytest.fixture(autouse=True)
def _new_tensors_hold_nan():
    """Then a result shows if it has read memory that was never written. The public switch imports the compiler."""
    torch._C._set_deterministic_algorithms(True)
    yield
    torch._C._set_deterministic_algorithms(False)


def attend(implementation, query, key, value, mask=None, *, is_causal=False, scale=None, dropout=NO_DROPOUT):
    if mask is None:
        ranges = Ranges.without_mask(query.size(2), key.size(2), is_causal=is_causal)
    else:
        ranges = Ranges.of_mask(mask)
        ranges = ranges._replace(is_exact=ranges.is_exact and not mask.requires_grad)
    scale = query.size(3) ** -0.5 if scale is None else scale
    return RangedAttention.apply(query, key, value, mask, Settings(implementation, ranges, scale, dropout))


def written_out(query, key, value, mask=None, **options):
    with sdpa_kernel(SDPBackend.MATH):
        return F.scaled_dot_product_attention(query, key, value, mask, enable_gqa=True, **options)


class Case(NamedTuple):
    tensors: list
    output_gradient: torch.Tensor
    options: dict

    def results(self, function, dtype=None):
        """The output, and the gradients of all tensors that require one."""
        tensors = [x.to(dtype) if dtype and x.is_floating_point() else x for x in self.tensors]
        output = function(*tensors, **self.options)
        inputs = [tensor for tensor in tensors if tensor.requires_grad]
        return [output.detach(), *torch.autograd.grad(output, inputs, self.output_gradient.to(output.dtype))]


def random_strides(draw, *shape):
    """A random tensor whose dimensions lie in memory in a random order, perhaps with gaps or a broadcast one."""
    order = draw.choice([(0, 1, 2, 3), (0, 2, 1, 3), (2, 0, 1, 3), draw.sample(range(4), 4)])
    stored = [shape[dimension] + draw.choice([0, 0, 3]) for dimension in order]
    tensor = torch.randn(stored).permute([order.index(dimension) for dimension in range(4)])
    tensor = tensor[tuple(slice(-size, None) for size in shape)]
    return tensor[:1].expand(shape) if draw.random() < 0.1 else tensor


def random_visibility(draw, samples, heads, queries, keys):
    rows, columns = torch.arange(queries)[:, None], torch.arange(keys)
    lengths = torch.randint(keys + 1, (samples, 1, 1, 1))
    texts = (torch.rand(max(queries, keys)) < 0.05).cumsum(0)
    patterns = [
        columns < lengths,  # padding on the right, of which a sample may have nothing else
        columns >= lengths,
        columns <= rows,
        (columns - rows).abs() <= draw.randint(0, 40),
        texts[:queries, None] == texts[:keys],
        columns <= rows + torch.randint(-9, 9, (heads, 1, 1)),  # another for each head
        torch.rand(queries, keys) < 0.7,  # holes
        (torch.rand(samples, 1, queries, 1) < 0.8).expand(-1, -1, -1, keys),  # empty rows
    ]
    visible = functools.reduce(torch.logical_and, draw.sample(patterns, draw.randint(1, 2)))
    return visible[(None,) * (4 - visible.dim())]


def random_case(seed, implementation=None):
    draw = random.Random(seed)
    torch.manual_seed(seed)
    samples, groups = draw.randint(1, 3), draw.randint(1, 2)
    heads = groups * draw.choice([1, 1, 3])
    queries = draw.choice([1, 16, 32, 33, draw.randint(2, 70), draw.randint(70, 200)])
    keys = draw.choice([queries, queries, draw.randint(1, 300)])
    key_size = draw.choice([1, 8, 32, 64, draw.randint(2, 140)])
    value_size = draw.choice([key_size, draw.randint(1, 70)])
    shapes = (heads, queries, key_size), (groups, keys, key_size), (groups, keys, value_size)
    tensors = [random_strides(draw, samples, *shape).requires_grad_() for shape in shapes]
    largest = 3.0 if is_in_parts(implementation) else ONE_HOT  # that has a test of its own
    options = {"scale": draw.choice([None, None, None, 1.0, -0.3, largest])}

    kind = draw.choice(["none", "causal", "boolean", "boolean", "additive", "bias"])
    visible = random_visibility(draw, samples, heads, queries, keys)
    hidden = draw.choice([-math.inf, LEAST, -1e4])
    if kind == "causal":
        options["is_causal"] = True
    elif kind == "boolean":
        tensors.append(visible)
    elif kind == "additive":
        tensors.append(torch.where(visible, 0.0, hidden))
    elif kind == "bias":
        tensors.append(torch.where(visible, random_strides(draw, 1, heads, queries, keys), hidden).requires_grad_())
    return Case(tensors, random_strides(draw, samples, heads, queries, value_size), options)


@pytest.mark.ci_cases("native", "in-parts", "portable")
@pytest.mark.parametrize("name", ["native", "in-parts", "portable", "4-lanes", "16-lanes"])
def test_the_error_is_at_most_twice_that_of_torch(name, every_nth):
    ours = functools.partial(attend, implementation_named(name))
    ratios = []
    for seed in every_nth(8, range(800)):
        case = random_case(seed, implementation_named(name))
        results = case.results(ours), case.results(written_out), case.results(written_out, torch.float64)
        for found, of_torch, exact in zip(*results, strict=True):
            error, error_of_torch = float((found - exact).norm()), float((of_torch - exact).norm())
            ratios.append((error + 1e-30) / (error_of_torch + 1e-30))
            # Where a few numbers make up the error, torch may have been lucky with their rounding.
            is_mean_of_many = (of_torch - exact).abs().max() < error_of_torch / 8
            if is_mean_of_many:
                assert error <= 2 * max(error_of_torch, EPSILON * exact.norm()), seed
            else:
                cancelled_terms = case.tensors[2].size(3) if name == "in-parts" else 1  # as in the next test
                rounding = rounding_of_one_score(case) * cancelled_terms**0.5
                assert error <= 2 * error_of_torch + rounding * (1 + exact.norm()), seed
    assert torch.tensor(ratios).median() < 1.2


def test_in_parts_a_one_hot_softmax_is_as_accurate_as_in_torchs_own_kernel():
    """Both subtract the output's product with its gradient, which cancels only up to rounding."""
    torch.manual_seed(0)
    *tensors, gradient = (torch.randn(2, 2, 200, 32) for _ in range(4))
    case = Case([tensor.requires_grad_() for tensor in tensors], gradient, {"scale": ONE_HOT})
    ours = functools.partial(attend, implementation_named("in-parts"))
    results = case.results(ours), case.results(F.scaled_dot_product_attention), case.results(written_out, torch.float64)
    for found, of_torch, exact in zip(*results, strict=True):
        assert (found - exact).norm() <= 2 * (of_torch - exact).norm()


def rounding_of_one_score(case):
    """The relative error that rounding a large score gives its weight."""
    query = case.tensors[0]
    typical_score = abs(case.options["scale"] or 0) * query.size(3) ** 0.5
    return 8 * EPSILON * (1 + typical_score)


@pytest.mark.parametrize("poison", [math.nan, math.inf])
def test_what_is_not_finite_reaches_all_that_depends_on_it(implementation, poison, every_nth):
    """Torch also lets it spread from hidden keys, as zero times NaN. Whatever stays finite there must be right."""
    ours = functools.partial(attend, implementation)
    for seed in every_nth(5, range(100)):
        case = random_case(seed, implementation)
        poisoned = random.Random(seed).choice([*case.tensors[:3], case.output_gradient])
        clean = case.results(written_out, torch.float64)
        with torch.no_grad():
            poisoned[tuple(torch.randint(size, ()) for size in poisoned.shape)] = poison
        found, exact = case.results(ours), case.results(written_out, torch.float64)
        for ours_now, exact_now, before in zip(found, exact, clean, strict=True):
            assert ours_now[exact_now.isfinite()].isfinite().all(), seed
            # A finite result is torch's, or, if torch has none, untouched by the poison.
            wanted = exact_now.where(exact_now.isfinite(), before)
            if math.isnan(poison):  # an infinite score may also hide its key
                errors = (ours_now - wanted)[ours_now.isfinite()]
                assert errors.norm() <= 1e-2 * (1 + before.norm()), seed


@pytest.mark.parametrize("which", range(3))
@pytest.mark.parametrize("poison", [math.nan, math.inf])
def test_an_overflow_is_not_lost(implementation, which, poison):
    """A gradient scaler relies on that."""
    tensors = [torch.ones(1, 1, 40, 4) for _ in range(3)]
    tensors[which][0, 0, 7, 1] = poison
    case = Case([tensor.requires_grad_() for tensor in tensors], torch.ones(1, 1, 40, 4), {"is_causal": True})
    output, query_gradient, key_gradient, _ = case.results(functools.partial(attend, implementation))
    assert not any(result[0, 0, 7].isfinite().all() for result in (output, query_gradient, key_gradient))


@pytest.mark.parametrize("name", ["native", "in-parts"])
def test_the_result_does_not_depend_on_the_threads(name):
    ours = functools.partial(attend, implementation_named(name), dropout=Dropout(0.2, 1))

    def results_with(threads, seed):
        torch.set_num_threads(threads)
        return random_case(seed).results(ours)

    for seed in range(8):
        # A new thread gets new OpenMP threads. Those that an earlier test has started may still flush denormals.
        with ThreadPoolExecutor(1) as thread:
            results = [thread.submit(results_with, threads, seed).result() for threads in (1, 2, 5)]
        assert all(all(map(torch.equal, results[0], other, strict=True)) for other in results[1:])


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_16_bits_are_rounded_only_once(implementation, dtype):
    torch.manual_seed(0)
    *tensors, gradient = (torch.randn(2, 2, 50, 50).to(dtype) for _ in range(5))
    case = Case([tensor.requires_grad_() for tensor in tensors], gradient, {})
    results = case.results(functools.partial(attend, implementation)), case.results(written_out, torch.float64)
    for found, exact in zip(*results, strict=True):
        assert found.dtype == dtype
        assert (found - exact).norm() <= 1.01 * (exact.to(dtype) - exact).norm()


def test_ranges_leave_out_what_is_hidden():
    rows = [[0, 1, 1, 0], [0, 0, 0, 0], [1, 1, 1, 1]]
    visible = torch.tensor(rows, dtype=torch.bool)[None, None]
    for mask in (visible, torch.where(visible, 0, -math.inf), visible.expand(5, 3, -1, -1)):
        ranges = Ranges.of_mask(mask)
        assert (ranges.bounds.tolist(), ranges.is_exact) == ([[[[1, 3], [0, 0], [0, 4]]]], True)
    ranges = Ranges.of_mask(torch.where(visible, 0, LEAST))
    assert (ranges.bounds.tolist(), ranges.is_exact) == ([[[[1, 3], [0, 4], [0, 4]]]], False)


def kept_by(implementation, dropout, shape=(4, 4, 128, 128)):
    """With equal scores and the identity for the values, the output is the matrix of the weights."""
    samples, heads, queries, keys = shape
    query, key = torch.zeros(samples, heads, queries, 1), torch.zeros(samples, heads, keys, 1)
    return keys * attend(implementation, query, key, torch.eye(keys).expand(samples, heads, -1, -1), dropout=dropout)


@pytest.mark.parametrize("rate", [0.001, 0.1, 0.5, 0.95])
def test_dropout_has_its_rate_and_keeps_the_mean(implementation, rate):
    weights = kept_by(implementation, Dropout(rate, 3))
    torch.testing.assert_close(weights, (weights != 0) / (1 - rate))
    assert abs((weights == 0).float().mean() - rate) < 4 * math.sqrt(rate * (1 - rate) / weights.numel())


@pytest.mark.parametrize("rate", [0.1, 0.5])
def test_dropout_is_independent_across_positions_heads_and_seeds(rate):
    """Seeds are random in training. Neighbouring ones, as ranks might have, are the harder case."""
    masks = torch.stack([kept_by(implementation_named("native"), Dropout(rate, seed)) == 0 for seed in range(3)])
    standard = (masks.float() - rate) / math.sqrt(rate * (1 - rate))
    products = [standard * standard.roll(shift, dim) for dim, shift in itertools.product(range(5), (1, -1))]
    products += [standard * standard.roll(shift, dim) for dim, shift in itertools.product((3, 4), (2, 8, 32))]
    # The four corners of a rectangle share two tags of queries and two of keys, which a weak hash would show.
    pairs = standard * standard.roll(1, 3)
    products += [pairs * pairs.roll(1, 4), (standard * standard.mT).triu(1)]
    for product in products:
        assert abs(product.mean()) < 4.5 / math.sqrt(product.numel())
    # No two queries, and no two keys, are more alike than chance makes them.
    for matrices in (standard, standard.mT):
        correlations = (matrices @ matrices.mT / math.sqrt(128))[..., ~torch.eye(128, dtype=torch.bool)]
        assert abs(correlations.std() - 1) < 0.02


def test_both_implementations_drop_the_same_weights():
    dropout, shape = Dropout(0.3, 2**62 - 1), (2, 3, 150, 70)
    native, portable = (kept_by(implementation_named(name), dropout, shape) for name in ("native", "portable"))
    assert torch.equal(native == 0, portable == 0)


def with_known_mask(implementation, dropout, shape):
    """Return attention in torch's operators that drops the same weights."""
    kept = kept_by(implementation, dropout, shape).double()

    def function(query, key, value, bias):
        return ((query @ key.mT * query.size(3) ** -0.5 + bias).softmax(-1) * kept) @ value

    return function


def small_case():
    torch.manual_seed(0)
    tensors = [torch.randn(2, 2, 40, 8) for _ in range(3)]
    bias = torch.randn(1, 2, 40, 40) + torch.full((40, 40), -math.inf).triu(1)
    return Case([tensor.requires_grad_() for tensor in (*tensors, bias)], torch.randn(2, 2, 40, 8), {})


def test_with_dropout_the_gradient_matches_finite_differences(implementation):
    case, dropout = small_case(), Dropout(0.3, 7)
    ours = functools.partial(attend, implementation, dropout=dropout)
    found = case.results(ours)
    exact = case.results(with_known_mask(implementation, dropout, (2, 2, 40, 40)), torch.float64)
    torch.testing.assert_close(found, exact, check_dtype=False, rtol=1e-5, atol=1e-5)
    for index, gradient in enumerate(found[1:]):
        step = 0.03 * gradient / gradient.norm()
        moved = [[x + sign * step if at == index else x for at, x in enumerate(case.tensors)] for sign in (1, -1)]
        change = ((ours(*moved[0]) - ours(*moved[1])).double() * case.output_gradient).sum()
        assert change.item() == pytest.approx(2 * (gradient * step).sum().item(), rel=1e-3)


def test_second_derivatives(implementation):
    case, dropout = small_case(), Dropout(0.3, 7)

    def penalty_of(function):
        def penalty(*tensors):
            gradients = torch.autograd.grad(function(*tensors).square().sum(), tensors, create_graph=True)
            return gradients[0] + sum(gradient.square().sum() for gradient in gradients[1:]) / 100

        return penalty

    found = case.results(penalty_of(functools.partial(attend, implementation, dropout=dropout)))
    exact = case.results(penalty_of(with_known_mask(implementation, dropout, (2, 2, 40, 40))), torch.float64)
    assert all((ours - wanted).norm() < 1e-5 * wanted.norm() for ours, wanted in zip(found, exact, strict=True))


def test_gradients_without_memory_of_their_own(implementation):
    """A batch of gradients hides a dimension, and the gradient of ``sgn`` only notes that it is zero."""
    tensors, gradients = small_case().tensors, torch.randn(3, 2, 2, 40, 8)
    found, wanted = (
        torch.autograd.grad(function(*tensors), tensors, gradients, is_grads_batched=True)
        for function in (functools.partial(attend, implementation), written_out)
    )
    torch.testing.assert_close(found, wanted)
    assert not torch.autograd.grad(attend(implementation, *tensors).sgn().sum(), tensors[0])[0].any()


def test_the_saved_memory_grows_linearly(implementation):
    def saved_bytes(length):
        tensors = [torch.randn(1, 1, length, 4, requires_grad=True) for _ in range(3)]
        output = attend(implementation, *tensors, is_causal=True, dropout=Dropout(0.1, 1))
        saved = [tensor for tensor in output.grad_fn.saved_tensors if tensor is not None]
        assert vars(output.grad_fn).keys() == {"settings"}
        return sum(tensor.nbytes for tensor in saved) + output.grad_fn.settings.ranges.bounds.nbytes

    inputs_and_ranges, output_and_statistics = 3 * 4 * 4 + 8, 4 * 4 + 8
    assert saved_bytes(16) == 16 * inputs_and_ranges
    assert saved_bytes(5120) == 5 * saved_bytes(1024) <= 5120 * (inputs_and_ranges + output_and_statistics)


@pytest.mark.parametrize("left", [False, True])
@pytest.mark.parametrize("rate", [0, 0.3])
def test_packed_rows_get_the_results_of_the_padded_tensors(implementation, left, rate):
    torch.manual_seed(0)
    real = torch.arange(70) < torch.tensor([70, 1, 33, 50])[:, None]
    real = real.flip(1) if left else real
    mask = real[:, None, None] & torch.ones(70, 70, dtype=torch.bool).tril()
    query, key, value, gradient = (torch.randn(4, heads, 70, 8) for heads in (4, 2, 2, 4))
    gradient *= real[:, None, :, None]

    def rows_of(tensor):
        return tensor.detach().transpose(1, 2)[real]

    row_of_token = (real.flatten().cumsum(0) - 1).view_as(real).masked_fill(~real, -1)
    ranges = Ranges.of_mask(mask).only_for(real.numpy())
    settings = Settings(implementation, ranges, 8**-0.5, Dropout(rate, 5), PackedRows(row_of_token, row_of_token))
    packed = Case([rows_of(tensor).requires_grad_() for tensor in (query, key, value)], rows_of(gradient), {})
    padded = Case([query.requires_grad_(), key.requires_grad_(), value.requires_grad_(), mask], gradient, {})
    reference = functools.partial(attend, implementation, dropout=settings.dropout) if rate else written_out
    found = packed.results(lambda *tensors: RangedAttention.apply(*tensors, None, settings))
    torch.testing.assert_close(found, list(map(rows_of, padded.results(reference))))


def ones(*shape, **options):
    return torch.ones(shape, **options)


UNSUPPORTED = {
    "no heads": {"query": ones(2, 5, 8), "key": ones(2, 6, 8), "value": ones(2, 6, 8)},
    "broadcast samples": {"key": ones(1, 4, 6, 8), "value": ones(1, 4, 6, 8)},
    "other key size": {"key": ones(2, 4, 6, 7)},
    "fewer values": {"value": ones(2, 4, 5, 8)},
    "groups without the option": {"key": ones(2, 2, 6, 8), "value": ones(2, 2, 6, 8)},
    "uneven groups": {"key": ones(2, 3, 6, 8), "value": ones(2, 3, 6, 8), "enable_gqa": True},
    "no keys": {"key": ones(2, 4, 0, 8), "value": ones(2, 4, 0, 8)},
    "float64": {name: ones(2, 4, 6, 8, dtype=torch.float64) for name in ("query", "key", "value")},
    "two dtypes": {"value": ones(2, 4, 6, 8, dtype=torch.bfloat16)},
    "other device": {"value": ones(2, 4, 6, 8, device="meta")},
    "negated view": {"value": ones(2, 4, 6, 8, dtype=torch.complex64).conj().imag},
    "mask and causal": {"attn_mask": ones(5, 6), "is_causal": True},
    "broadcast keys in the mask": {"attn_mask": ones(5, 1)},
    "short mask": {"attn_mask": ones(4, 6)},
    "integer mask": {"attn_mask": ones(5, 6, dtype=torch.int64)},
    "rate of one": {"dropout_p": 1.0},
    "unknown option": {"softcap": 30.0},
}


@pytest.mark.parametrize("change", UNSUPPORTED)
def test_what_the_kernel_would_misread_is_left_to_torch(change):
    usual = {"query": ones(2, 4, 5, 8), "key": ones(2, 4, 6, 8), "value": ones(2, 4, 6, 8)}
    assert Arguments.if_supported((), usual) is not None
    assert Arguments.if_supported((), usual | UNSUPPORTED[change]) is None


@pytest.mark.filterwarnings("ignore:`torch.jit:DeprecationWarning")
def test_forward_mode_derivatives_are_left_to_torch():
    tensor = ones(1, 1, 2, 2)
    with torch.autograd.forward_ad.dual_level():
        dual = torch.autograd.forward_ad.make_dual(tensor, tensor)
        assert Arguments.if_supported((dual, tensor, tensor), {}) is None
