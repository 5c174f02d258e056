"""The kernels run where their switches and arguments allow it, give the plain loop's results, and save its memory."""

import copy
import gc
import weakref
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.processors import with_tile_model
from wavelet.batch import cost
from wavelet.devices.convolutional import algorithms
from wavelet.devices.convolutional.native import image_kernels
from wavelet.devices.convolutional.normalization import NativeNormalization
from wavelet.devices.convolutional.sliding_windows import NativeWindows
from wavelet.tape.errors import AuditError
from wavelet.tape.images import operands

from .networks import (
    ALL_KERNELS,
    FUSED,
    LAYOUTS,
    Network,
    assert_as_plain,
    assert_same,
    fixed_norm,
    group_norm,
    pixels,
    score,
    train,
)

NORMS = {
    "BatchNorm": nn.BatchNorm2d,
    "GroupNorm": group_norm,
    "fixed BatchNorm": fixed_norm,
    "bare BatchNorm": partial(nn.BatchNorm2d, affine=False, track_running_stats=False),
    "cumulative BatchNorm": partial(nn.BatchNorm2d, momentum=None),
}


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("is_in_place", [False, True])
@pytest.mark.parametrize("activation", [nn.ReLU, nn.ReLU6, nn.SiLU, nn.Hardtanh])
@pytest.mark.parametrize("norm", NORMS)
def test_a_fused_network_trains_as_in_the_plain_loop(norm, activation, is_in_place, layout):
    def two_batches(model):
        outputs = [model(pixels(seed, layout)) for seed in range(2)]
        sum(map(score, outputs)).backward()
        return outputs

    model = Network(partial(activation, inplace=is_in_place), NORMS[norm])
    kernels = ALL_KERNELS - ({"channels-last"} if layout == "channels-last" else set())
    assert_as_plain(model, two_batches, kernels, audit=2)


CONVOLUTIONS = {
    "3x3": partial(nn.Conv2d, 32, 32, 3, padding=1),
    "strided": partial(nn.Conv2d, 32, 40, 3, 2, 1),
    "wide and strided": partial(nn.Conv2d, 32, 600, 3, 2, 1),
    "1x1": partial(nn.Conv2d, 32, 16, 1),
    "strided 1x1": partial(nn.Conv2d, 32, 16, 1, 2),
    "to one channel": partial(nn.Conv2d, 32, 1, 3),
    "to one pixel": partial(nn.Conv2d, 32, 8, (5, 6)),
    "depthwise": partial(nn.Conv2d, 32, 32, 5, 2, 2, groups=32),
    "grouped": partial(nn.Conv2d, 32, 16, 3, groups=4),
    "same and dilated": partial(nn.Conv2d, 32, 8, (3, 2), padding="same", dilation=2),
    "reflected": partial(nn.Conv2d, 32, 32, 3, padding=1, padding_mode="reflect"),
    "transposed": partial(nn.ConvTranspose2d, 32, 8, 3, 2, 1, 1, groups=2),
}


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("name", CONVOLUTIONS)
def test_each_convolution_gives_its_operands_the_plain_loops_gradients(name, layout):
    def differentiate(model):
        images = pixels(layout=layout).requires_grad_()
        output = model(images)
        return output, torch.autograd.grad(score(output), (images, *model.parameters()))

    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(3, 32, 1), group_norm(32), nn.ReLU(), CONVOLUTIONS[name]())
    kernels = {"fused activations"} | (set() if name == "reflected" else {"recomputed activations"})
    assert_as_plain(model.to(memory_format=LAYOUTS[layout]), differentiate, kernels)


@pytest.mark.parametrize("frozen", ["first", "norm", "first norm", "second", "first norm second depthwise"])
def test_frozen_layers_get_no_gradient(frozen):
    model = Network()
    for name in frozen.split():
        getattr(model, name).requires_grad_(False)
    assert_as_plain(model, kernels=FUSED - {"recomputed activations"})


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_an_evaluation_gets_the_kernels(mode):
    def evaluate(model):
        with mode():
            output = model.eval()(pixels())
        return output, output.is_inference()

    assert_as_plain(Network(), evaluate, {"fast convolutions", "fast normalization", "fast max pooling"})


@pytest.mark.parametrize(
    ("switches", "layout", "wanted"),
    [
        ({"channels_last": False}, "usual", set()),
        ({"channels_last": False}, "channels-last", set()),
        ({"fast_convolutions": False}, "usual", {"channels-last"}),
        ({"fast_convolutions": False}, "channels-last", set()),
        ({"channels_last": False, "fast_convolutions": True}, "usual", set()),
        ({"channels_last": False, "fast_convolutions": True}, "channels-last", ALL_KERNELS - {"channels-last"}),
    ],
)
def test_the_switches_choose_the_kernels(switches, layout, wanted):
    def step(model):
        score(model(pixels(layout=layout))).backward()

    assert set(assert_as_plain(Network(), step, wanted, **switches)) == wanted


@pytest.mark.parametrize("fast_products", [True, False])
def test_convolutions_that_are_products_get_amx(fast_products, monkeypatch):
    """The software model of the tiles stands in."""
    products = with_tile_model(monkeypatch)
    monkeypatch.setattr("wavelet.devices.convolutional.calls.MIN_FEATURES", 8)
    monkeypatch.setattr(algorithms, "_suits_blocks", lambda *_: False)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(3, 32, 3, 2, 1), nn.Tanh(), nn.Conv2d(32, 48, 1))
    counts = assert_as_plain(model, kernels={"fast convolutions"}, fast_products=fast_products)
    assert counts["fast products"] == (2 if fast_products else 0)
    assert {product.is_backward for product in products} == ({False, True} if fast_products else set())


def test_without_the_compiled_libraries_only_the_layout_changes(monkeypatch):
    monkeypatch.setattr(operands, "image_kernels", lambda: None)
    assert set(assert_as_plain(Network(), kernels=())) == {"channels-last"}


@pytest.mark.parametrize(
    "context",
    [
        partial(torch.autocast, "cpu", torch.float16),
        torch.autograd.graph.save_on_cpu,
        torch.autograd.forward_ad.dual_level,
    ],
    ids=["float16", "saved-tensor hooks", "forward derivatives"],
)
def test_torch_runs_alone_where_it_is_faster_or_observed(context):
    def step(model):
        with context():
            output = model(pixels())
        score(output.float()).backward()
        return type(output)

    assert not assert_as_plain(Network(), step, ())


@pytest.mark.parametrize(
    ("width", "count", "stride", "is_optimized", "is_converted"),
    [(32, 8, 1, True, True), (32, 7, 1, False, False), (32, 8, 2, True, False), (16, 64, 1, False, False)],
    ids=["large", "few pixels", "few pixels in the large layer", "narrow"],
)
def test_small_networks_keep_their_layout(width, count, stride, is_optimized, is_converted, monkeypatch):
    monkeypatch.setattr(cost, "MIN_WORK", 1.5e6)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    model = wavelet.optimize(nn.Sequential(nn.Conv2d(3, width, 1, stride), nn.Conv2d(width, width, 3)))
    model(torch.ones(count, 3, 32, 32))
    savings = wavelet.savings(model)
    assert (savings.forwards, "channels-last" in savings.kernels) == (is_optimized, is_converted)


@pytest.mark.parametrize("is_in_place", [False, True])
def test_the_fast_dropout_has_the_same_mask_in_any_layout(is_in_place):
    model = Network(between=lambda _, maps: F.dropout(maps, 0.3, inplace=is_in_place))
    outputs = []
    for switches in {}, {"channels_last": False}:
        optimized = wavelet.optimize(copy.deepcopy(model), **switches)
        torch.manual_seed(0)
        outputs.append((train(optimized), optimized.first.weight.grad))
        assert wavelet.savings(optimized).kernels["fast dropout"] == 1
    assert_same(*outputs)


@pytest.mark.parametrize(
    "call",
    [
        lambda maps: F.conv2d(maps, torch.ones(8, 31, 3, 3)),
        lambda maps: F.conv2d(maps, torch.ones(8, 32, 7, 7)),
        lambda maps: F.conv2d(maps, torch.ones(8, 32, 3, 3), torch.ones(7)),
        lambda maps: F.conv2d(maps, torch.ones(8, 32, 3, 3).double()),
        lambda maps: F.conv2d(maps, torch.ones(8, 32, 3, 3), stride=2, padding="same"),
        lambda maps: F.conv2d(maps, torch.ones(8, 32, 3, 3), stride=0),
        lambda maps: F.batch_norm(maps, None, None),
        lambda maps: F.batch_norm(maps, torch.ones(31), torch.ones(31)),
        lambda maps: F.group_norm(maps, 5),
        lambda maps: F.max_pool2d(maps, 7),
        lambda maps: F.max_pool2d(maps, 2, padding=2),
        lambda maps: maps + torch.ones(7),
    ],
)
def test_an_invalid_call_raises_torchs_error(call):
    def fail(model):
        with pytest.raises((RuntimeError, ValueError)) as caught:
            train(model)
        return caught.type, str(caught.value)

    assert_as_plain(Network(between=lambda _, maps: call(maps)), fail, {"channels-last"})


def saved_bytes(loss):
    """Return the size of the memory that the graph keeps for its backward."""
    nodes, storages = [loss.grad_fn], {}
    for node in nodes:
        nodes += [below for below, _ in node.next_functions if below is not None and below not in nodes]
        saved = [getattr(node, name) for name in dir(node) if name.startswith("_saved_")]
        for tensor in (*saved, *getattr(node, "saved_tensors", ())):
            if isinstance(tensor, torch.Tensor):
                storages[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
    return sum(storages.values())


@pytest.mark.parametrize("activation", [nn.ReLU, partial(nn.ReLU, inplace=True), nn.ReLU6, nn.SiLU])
def test_a_layer_keeps_one_activation_for_the_backward(activation):
    layers = [layer for _ in range(4) for layer in (nn.Conv2d(32, 32, 3, 1, 1), nn.BatchNorm2d(32), activation())]
    model, images = wavelet.optimize(nn.Sequential(*layers, nn.Conv2d(32, 32, 3))), torch.randn(4, 32, 16, 16)
    weights = sum(weight.nbytes for weight in model.parameters())
    with_input = 1 + 4
    assert saved_bytes(model(images).sum()) - weights < (with_input + 0.25) * images.nbytes


def test_a_step_leaves_no_activation_behind_even_if_its_loss_is_kept():
    model, storages = wavelet.optimize(Network()), []
    for layer in model.children():
        layer.register_forward_hook(
            lambda _, __, maps: storages.append(weakref.ref(maps.state.values.untyped_storage()))
        )
    gc.disable()
    try:
        loss = model(pixels()).sum()
        loss.backward()
        assert storages
        assert not [storage for storage in storages if storage() is not None]
    finally:
        gc.enable()


def test_no_kernel_copies_a_weight_that_a_tape_holds():
    model = wavelet.optimize(Network())
    clones = [weight.detach()._lazy_clone() for weight in (model.depthwise.weight, *model.norm.parameters())]
    train(model)
    weights = model.depthwise.weight, *model.norm.parameters()
    assert all(map(torch._C._is_cow_tensor, (*clones, *weights)))


@pytest.mark.parametrize(
    ("owner", "method"),
    [(algorithms.Depthwise, "convolve"), (NativeNormalization, "normalize"), (NativeWindows, "pool")],
)
def test_an_audit_finds_a_wrong_kernel(owner, method, monkeypatch):
    assert image_kernels()  # its self-test must pass first
    original = getattr(owner, method)

    def wrong(*args, **kwargs):
        result = original(*args, **kwargs)
        (result[0] if isinstance(result, tuple) else result).mul_(1.1)
        return result

    monkeypatch.setattr(owner, method, wrong)
    model = wavelet.optimize(Network(), audit=2)
    train(model)
    with pytest.raises(AuditError, match="fast_convolutions=False"):
        train(model)
