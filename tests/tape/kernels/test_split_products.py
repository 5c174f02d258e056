"""On a processor with AMX, the engine gives it the float32 products. The software model of the tiles stands in."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode

import wavelet
from tests.support.compilers import has_kernels
from tests.support.networks import WITH_KERNELS
from tests.support.processors import with_tile_model
from tests.support.texts import WORDS, Text, assert_close, assert_plain, classify, gradients, logits, texts
from wavelet._utils._torch import processor
from wavelet.devices import building
from wavelet.devices.convolutional import algorithms
from wavelet.devices.convolutional.library import channels_last
from wavelet.devices.convolutional.native import image_kernels
from wavelet.devices.convolutional.sliding_windows import SquareWindow
from wavelet.devices.products import calls as sizes
from wavelet.devices.products import function, split
from wavelet.tape.kernels import cross_entropy
from wavelet.tools.bench import kernel_times
from wavelet.tools.cli import diagnoses

pytestmark = [
    pytest.mark.usefixtures("large_models"),
    pytest.mark.skipif(bool(building.obstacle_to_kernels()) or not has_kernels(), reason="needs a compiler"),
]
TOLERANCE = 2e-5
"""A few backwards in a row, each of which errs by 4e-6."""
WIDTH = 16


@pytest.fixture
def calls(monkeypatch):
    monkeypatch.setattr(sizes, "MIN_FEATURES", 8)
    monkeypatch.setattr("wavelet.devices.convolutional.calls.MIN_FEATURES", 8)
    monkeypatch.setattr(sizes, "MIN_TOKENS", 2)
    monkeypatch.setattr(sizes, "MIN_TRAINED_WORK", 0)
    monkeypatch.setattr(function, "MIN_SUMMED_TOKENS", 0)
    return with_tile_model(monkeypatch)


@pytest.fixture
def medium(monkeypatch):
    """The record says that torch rounds its products, but not its convolutions. Torch itself rounds nothing."""
    monkeypatch.setattr(processor, "_float32_setting", lambda family: "bf16" if family == "matmul" else "ieee")


def weights_of(calls, *, is_backward):
    """Return the shapes of the right factors that the kernel has taken."""
    return {(call.depth, call.columns) for call in calls if call.is_backward == is_backward and not call.is_refused}


def mostly_frozen():
    model = Text().requires_grad_(False)
    model.positions.requires_grad_()
    model.layers[0].out.requires_grad_()
    return model


def each_token(model, batch):
    return F.cross_entropy(logits(model, batch).flatten(0, 1), batch["labels"].flatten())


FORWARDS = {(WIDTH, 3 * WIDTH), (WIDTH, WIDTH), (WIDTH, WORDS)}
"""Those of `Text`, whose output layer is tied to its embedding."""


@pytest.mark.parametrize(
    ("options", "path"),
    [({}, "whole skipping"), ({"microbatches": 2, "skip": False}, "split trimmed"), ({"skip": False}, "whole")],
    ids=["skipping", "split", "whole"],
)
@pytest.mark.parametrize("reentrant", [None, False, True])
def test_forwards_have_six_products_also_if_recomputed_and_backwards_three(calls, options, path, reentrant):
    model, batch = Text(reentrant=reentrant), texts()
    with wavelet.Wavelet(model, None, classify, **options) as engine:
        assert_plain(engine, model, classify, batch, TOLERANCE, path=path)
        calls.clear()
        assert_plain(engine, model, classify, batch, TOLERANCE, path=path)
    assert "fast products" in engine.schedule.rewritten
    assert weights_of(calls, is_backward=False) == FORWARDS
    backwards = [call for call in calls if call.is_backward]
    num_layers = 5 * engine.schedule.microbatches
    assert len(backwards) == 2 * num_layers
    assert (len(calls) - len(backwards) > num_layers) == (reentrant is not None)
    assert not any(call.is_refused for call in calls)


@pytest.mark.parametrize("make", [Text, mostly_frozen], ids=["trained", "frozen"])
def test_a_head_in_chunks_uses_it(calls, make, monkeypatch):
    monkeypatch.setattr("wavelet.tape.rules.losses.MIN_CLASSES", 1)
    monkeypatch.setattr(cross_entropy, "CHUNK", 8)
    model = make()
    with wavelet.Wavelet(model, None, each_token) as engine:
        assert_plain(engine, model, each_token, texts(), TOLERANCE, path="whole skipping")
    assert {"fused cross-entropy", "fast products"} <= {*engine.schedule.rewritten}
    # The head computes the gradients of its input and of a trained weight with the precision of a forward.
    num_labels = int((texts()["labels"] != -100).sum())
    of_head = {(WORDS, WIDTH), (num_labels, WIDTH)} if make is Text else {(WORDS, WIDTH)}
    assert weights_of(calls, is_backward=False) == FORWARDS | of_head
    assert any(call.is_backward for call in calls)


def test_a_frozen_head_leaves_it_off_with_the_option(calls, monkeypatch):
    monkeypatch.setattr("wavelet.tape.rules.losses.MIN_CLASSES", 1)
    monkeypatch.setattr(cross_entropy, "CHUNK", 8)
    model = mostly_frozen()
    with wavelet.Wavelet(model, None, each_token, fast_products=False) as engine:
        assert_plain(engine, model, each_token, texts(), path="whole skipping")
    assert "fused cross-entropy" in engine.schedule.rewritten
    assert not calls


@pytest.mark.parametrize("update", ["predicted", "neighbour"])
def test_it_runs_under_an_asynchronous_rule(calls, update):
    def moves(**options):
        model = Text()
        with wavelet.Wavelet(
            model, torch.optim.SGD(model.parameters(), 0.1), classify, update=update, **options
        ) as run:
            for seed in range(4):
                run.step(texts(seed))
        return [after - before for after, before in zip(model.parameters(), Text().parameters(), strict=True)]

    wanted = moves(fast_products=False)
    assert not calls
    assert_close(moves(), wanted, 1e-4)
    assert weights_of(calls, is_backward=False) == FORWARDS
    assert weights_of(calls, is_backward=True)


def test_it_runs_in_an_evaluation(calls, monkeypatch):
    model, batch = Text().eval(), texts()
    with wavelet.Evaluator(model, classify) as evaluator:
        evaluator(batch)
        calls.clear()
        found = evaluator(batch)
    torch.testing.assert_close(found, classify(model, batch).detach(), rtol=1e-6, atol=0)
    assert (weights_of(calls, is_backward=False), weights_of(calls, is_backward=True)) == (FORWARDS, set())


def test_it_runs_under_a_budget(calls):
    model = mostly_frozen()
    with wavelet.Wavelet(model, None, classify, budget="64MiB") as engine:
        assert_plain(engine, model, classify, texts(), TOLERANCE, path="whole skipping")
    assert weights_of(calls, is_backward=False) == FORWARDS


def test_linear_layers_are_left_to_a_torch_that_may_round(calls, medium):
    model = Text()
    with wavelet.Wavelet(model, None, classify) as engine:
        assert_plain(engine, model, classify, texts(), path="whole skipping")
    assert not calls


def test_without_the_kernel_torch_multiplies_and_the_other_kernels_stay(calls, monkeypatch):
    monkeypatch.setattr(split, "split_product", lambda: None)
    assert train_images(monkeypatch).rewritten == WITH_KERNELS
    model = Text()
    with wavelet.Wavelet(model, None, classify) as engine:
        assert_plain(engine, model, classify, texts(), path="whole skipping")
    assert "fast products" not in engine.schedule.rewritten


def train_images(monkeypatch, **options):
    """Compare a network without linear layers with the plain loop. Two convolutions are products."""

    def loss(model, images):
        return model(images).square().mean()

    monkeypatch.setattr(algorithms, "_suits_blocks", lambda *_: False)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(32, 40, 3, 2, 1), nn.Tanh(), nn.Conv2d(40, 48, 1), nn.Tanh(), nn.Conv2d(48, 4, 1))
    plain, images = copy.deepcopy(model), torch.randn(4, 32, 6, 6)
    loss(plain, images).backward()
    wanted = gradients(plain)
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for _ in range(2):
            engine.backward(images)
            assert_close(gradients(model), wanted, TOLERANCE)
    return engine.schedule


@pytest.mark.parametrize("is_medium", [False, True], ids=["highest", "medium"])
def test_convolutions_use_it_for_their_forward_and_both_gradients(calls, monkeypatch, request, is_medium):
    if is_medium:
        request.getfixturevalue("medium")
    schedule = train_images(monkeypatch)
    assert {*schedule.rewritten} == {*WITH_KERNELS, "fast products"}
    assert weights_of(calls, is_backward=False) == {(32 * 9, 40), (40, 48)}
    num_pixels = 4 * 9
    assert weights_of(calls, is_backward=True) >= {(48, 40), (num_pixels, 40), (num_pixels, 32 * 9)}


def test_the_option_turns_it_off_in_convolutions(calls, monkeypatch):
    assert train_images(monkeypatch, fast_products=False).rewritten == WITH_KERNELS
    assert not calls


class RoundingProducts(TorchDispatchMode):
    """Rounds the factors of matrix products to bfloat16, as torch does on AMX with the precision "medium"."""

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if func.overloadpacket in (torch.ops.aten.mm, torch.ops.aten.addmm):
            args = *args[:-2], *(factor.bfloat16().float() for factor in args[-2:])
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize("way", ["without tiles", "with tiles", "refused images", "refused weight"])
@pytest.mark.parametrize(
    ("kind", "window"),
    [(algorithms.Pointwise, SquareWindow(1, 2, 0)), (algorithms.Unfolded, SquareWindow(3, 2, 1))],
    ids=["1x1", "3x3"],
)
def test_convolutions_do_not_follow_the_precision_of_products(calls, medium, kind, window, way):
    torch.manual_seed(0)
    images = channels_last(torch.randn(2, 24, 7, 7)) * (1e15 if way == "refused images" else 1)
    weight = torch.randn(40, 24, window.size, window.size) * (1e15 if way == "refused weight" else 1)
    gradient, bias = channels_last(torch.randn(2, 40, 4, 4)), torch.randn(40)
    algorithm = kind(image_kernels(), window, tiles=None if way == "without tiles" else split.split_product())
    with RoundingProducts():
        found = algorithm.convolve(images, weight, bias), *algorithm.gradients(gradient, images, weight, (True, True))
    leaves = images.double().requires_grad_(), weight.double().requires_grad_()
    output = F.conv2d(*leaves, bias.double(), window.stride, window.padding)
    for ours, exact in zip(found, (output, *torch.autograd.grad(output, leaves, gradient.double())), strict=True):
        assert (ours - exact).norm() <= 1e-5 * exact.norm()
    assert {call.is_refused for call in calls[-1:]} == (set() if way == "without tiles" else {"refused" in way})


def test_the_doctor_reports_and_times_it(calls, monkeypatch):
    assert "cannot use AMX" in diagnoses._products().sentence
    monkeypatch.setattr(diagnoses, "SplitProduct", split.split_product)
    diagnosis = diagnoses._products()
    assert (diagnosis.status, "kernel for AMX" in diagnosis.sentence) == ("good", True)

    monkeypatch.setattr(torch, "randn", lambda *_: torch.ones(8, 8))  # the model would take seconds
    (pair,) = kernel_times._product()
    torch.testing.assert_close(pair.ours(), pair.torchs())
    assert [call.is_backward for call in calls] == [False, True, True]
