"""Whatever a forward does around the kernels, it trains as in the plain loop."""

from collections import Counter
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.support.texts import assert_close, gradients
from tests.support.torch_versions import needs_second_wave
from wavelet.devices.convolutional.algorithms import Winograd
from wavelet.devices.convolutional.normalization import NativeNormalization
from wavelet.devices.convolutional.sliding_windows import SquareWindow
from wavelet.optimizations.kernels.convolutional import operators
from wavelet.optimizations.kernels.convolutional.functions import FastConvolution, KernelRun
from wavelet.waves.weight_gradients import Product

from .networks import ALONE, WITH_KERNELS, Network, assert_trains_plainly, classify, images

pytestmark = pytest.mark.usefixtures("large_models")


@pytest.fixture
def backwards(monkeypatch):
    """Counts those of normalizations, by what they include."""

    def counted(kernel, norm, gradient, passed, needs, **options):
        counts["residual" if needs[-1] else "alone" if passed is None else "relu"] += 1
        return original(kernel, norm, gradient, passed, needs, **options)

    assert operators.image_kernels()  # whose trial has a backward too
    counts, original = Counter(), NativeNormalization.gradients
    monkeypatch.setattr(NativeNormalization, "gradients", counted)
    return counts


def added_in_place(model, maps):
    result = model.norm(maps)
    result += maps
    return F.relu(result, inplace=True)


def with_a_changed_residual(model, maps):
    residual = maps * 1
    total = model.norm(maps) + residual
    residual.mul_(3)
    return total.relu()


def frozen_in_between(model, maps):
    model.norm.requires_grad_(False)
    result = model.norm(maps)
    model.norm.requires_grad_(True)
    return result.relu()


def clamped_without_gradient(model, maps):
    result = model.norm(maps)
    with torch.no_grad():
        result.relu_()
    return result


def checkpointed(model, maps, *, use_reentrant):
    def block(maps):
        return F.group_norm(model.second(maps)[:, :32] * 1, 4).relu()

    return checkpoint(block, model.norm(maps).relu(), use_reentrant=use_reentrant)


FORWARDS = {  # each with the backwards that it must have
    "no activation": (lambda model, maps: model.norm(maps), ["alone"]),
    "relu": (lambda model, maps: torch.relu(model.norm(maps)), ["relu"]),
    "relu6 in place": (lambda model, maps: nn.ReLU6(inplace=True)(model.norm(maps)), ["relu"]),
    "hardtanh": (lambda model, maps: F.hardtanh(model.norm(maps)), ["relu"]),
    "silu": (lambda model, maps: F.silu(model.norm(maps)), ["alone"]),
    "silu in place": (lambda model, maps: F.silu(model.norm(maps), inplace=True), ["alone"]),
    "two activations": (lambda model, maps: F.silu(model.norm(maps).relu()), ["relu"]),
    "a residual": (lambda model, maps: (maps + model.norm(maps)).relu(), ["residual"]),
    "a residual in place": (added_in_place, ["residual"]),
    "a residual without an activation": (lambda model, maps: model.norm(maps) + maps, ["alone"]),
    "a residual and silu": (lambda model, maps: F.silu(model.norm(maps) + maps), ["alone"]),
    "a residual after the activation": (lambda model, maps: (model.norm(maps).relu() + maps).relu(), ["relu"]),
    "two residuals": (lambda model, maps: (model.norm(maps) + maps + maps).relu(), ["alone"]),
    "a scaled residual": (lambda model, maps: model.norm(maps).add(maps, alpha=2).relu(), ["alone"]),
    "a broadcast residual": (lambda model, maps: (model.norm(maps) + maps[:1]).relu(), ["alone"]),
    "an overwritten residual": (lambda model, maps: (maps * 1).add_(model.norm(maps)).relu(), ["alone"]),
    "a changed residual": (with_a_changed_residual, ["alone"]),
    "a changed result": (lambda model, maps: model.norm(maps).mul_(2), ["alone"]),
    "two readers": (lambda model, maps: (result := model.norm(maps)).relu() * result, ["alone", "relu"]),
    "two calls": (lambda model, maps: (model.norm(maps) + model.norm(maps.sin())).relu(), ["alone", "residual"]),
    "frozen in between": (frozen_in_between, ["alone"]),
    "clamped without a gradient": (clamped_without_gradient, ["alone"]),
    "a checkpointed BatchNorm": (lambda model, maps: checkpoint(model.norm, maps, use_reentrant=False), ["alone"]),
    "a checkpoint": (partial(checkpointed, use_reentrant=False), ["alone", "relu"]),
    "a reentrant checkpoint": (partial(checkpointed, use_reentrant=True), ["relu", "relu"]),
}


@pytest.mark.parametrize("case", FORWARDS)
def test_only_what_is_unchanged_becomes_one_node(case, backwards):
    between, wanted = FORWARDS[case]
    assert assert_trains_plainly(Network(between), **ALONE).rewritten == WITH_KERNELS
    assert sorted(backwards.elements()) == wanted


@pytest.mark.parametrize("case", FORWARDS)
def test_each_passes_its_audit(case):
    schedule = assert_trains_plainly(Network(FORWARDS[case][0]))
    assert (schedule.rewritten, schedule.audit.batch) == (WITH_KERNELS, 0), schedule


@pytest.mark.parametrize("options", [ALONE, {}], ids=["alone", "audited"])
def test_a_recomputed_normalization_before_the_first_conversion_stays_as_it_was(options):
    """A normalization converts its input only after a convolution has, and in the backward one always has."""
    model = Network(lambda model, maps: checkpoint(lambda x: model.norm(x).relu(), maps, use_reentrant=False))
    model.first = nn.ZeroPad3d((0, 0, 0, 0, 0, 29))  # makes 32 channels without a convolution
    assert assert_trains_plainly(model, **options).rewritten == WITH_KERNELS


@pytest.mark.parametrize(
    "noise", [torch.randn_like, F.dropout, F.alpha_dropout, lambda maps: torch.empty_like(maps).uniform_()]
)
@pytest.mark.parametrize("options", [ALONE, {"fast_dropout": False}])
def test_noise_is_drawn_as_in_the_usual_layout(noise, options):
    model = Network(lambda model, maps: model.norm(maps) + noise(maps))
    assert assert_trains_plainly(model, **options).rewritten == WITH_KERNELS


NORMS = {
    "evaluation": lambda channels: nn.BatchNorm2d(channels).eval(),
    "frozen": lambda channels: nn.BatchNorm2d(channels).eval().requires_grad_(False),
    "no parameters": partial(nn.BatchNorm2d, affine=False),
    "no running statistics": partial(nn.BatchNorm2d, track_running_stats=False),
    "a cumulative average": partial(nn.BatchNorm2d, momentum=None),
    "groups": partial(nn.GroupNorm, 4),
}


@pytest.mark.parametrize("norm", NORMS)
@pytest.mark.parametrize(("count", "frozen"), [(1, "head"), (8, "second")])
def test_each_kind_of_normalization(norm, count, frozen, backwards):
    model = Network(norm=NORMS[norm])
    getattr(model, frozen).requires_grad_(False)
    schedule = assert_trains_plainly(model, images(count=count))
    assert schedule.rewritten == WITH_KERNELS, schedule
    assert set(backwards) == {"relu"}


def with_a_hook(model, maps):
    result = model.norm(maps)
    activated = result.relu()
    result.register_hook(torch.neg)
    return activated


def rounded_through_data(model, maps):
    result = model.norm(maps)
    result[:2].data.round_()
    return result


def with_an_early_hook(model, maps):
    result = model.norm(maps)
    result.register_hook(torch.neg)
    return result.relu()


def with_a_hook_behind_a_sum(model, maps):
    result = model.norm(maps)
    activated = (result + maps).relu()
    result.register_hook(torch.neg)
    return activated


def with_a_hook_on_the_node(model, maps):
    activated = model.norm(maps).relu()
    activated.grad_fn.register_hook(lambda passed_on, _: (passed_on[0].relu(), *passed_on[1:]))
    return activated


def with_a_changed_activation(model, maps):
    activated = model.norm(maps).relu()
    activated.data.sub_(0.5)
    return activated


def with_assigned_data(model, maps):
    result = model.norm(maps)
    activated = F.silu(result)
    result.data = torch.ones(result.shape)
    return activated


def changed_behind_a_convolution(model, maps):
    result = model.norm(maps)
    convolved = model.second(result)[:, :32]
    result.data.mul_(2)
    return convolved


def read_through_numpy(model, maps):
    activated = model.norm(maps).relu()
    return activated * float(activated.detach().numpy().max())


def with_own_gradient(model, maps, *, create_graph):
    result = model.norm(maps)
    score = result.relu().square().sum() + result.sum()
    return result + torch.autograd.grad(score, result, retain_graph=True, create_graph=create_graph)[0]


def with_a_changed_input(model, maps):
    result = model.norm(maps)
    maps.data.mul_(2)
    return result


def in_layout(layout):
    """Return a batch. If that is channels-last, the kernels work on the user's own tensors, and none is restored."""
    batch = images()
    return batch | {"pixel_values": batch["pixel_values"].contiguous(memory_format=layout)}


LAYOUTS = pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last], ids=["ours", "the user's"])


@LAYOUTS
@pytest.mark.parametrize(
    "between", [with_an_early_hook, rounded_through_data, with_a_changed_input, read_through_numpy]
)
def test_a_hook_or_a_write_before_a_fusion_only_prevents_that(between, layout):
    assert "fast convolutions" in assert_trains_plainly(Network(between), in_layout(layout), **ALONE).rewritten


REFUSED = {
    "both modes": (
        lambda model, maps: model.norm.eval()(maps) + model.norm.train()(maps),
        "the forward updates running",
    ),
    "a hook": (with_a_hook, "the forward hooks a gradient"),
    "a hook behind a sum": (with_a_hook_behind_a_sum, "the forward hooks a gradient"),
    "a hook on the node": (with_a_hook_on_the_node, "the forward hooks a gradient"),
    "data": (with_a_changed_activation, "the forward writes through .data"),
    "assigned data": (with_assigned_data, "the forward writes through .data"),
    "data behind a convolution": (changed_behind_a_convolution, "the forward writes through .data"),
    "a gradient": (partial(with_own_gradient, create_graph=False), "the loss function takes a gradient"),
    "a second derivative": (partial(with_own_gradient, create_graph=True), "the loss function takes a gradient"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_forward_that_would_notice_them_runs_in_torch(case):
    between, cause = REFUSED[case]
    assert "fast convolutions" not in assert_trains_plainly(Network(between), **ALONE).rewritten
    schedule = assert_trains_plainly(Network(between), in_layout(torch.channels_last), **ALONE)
    assert not schedule.rewritten
    assert f"fast convolutions is off because {cause}" in schedule.reason
    assert f"fast convolutions is off because {cause}" in str(schedule)


@pytest.mark.parametrize("cause", ["fast_convolutions", "channels_last", "no compiler", "float64"])
def test_they_stay_off(cause, monkeypatch):
    model, batch = Network(), images()
    if cause == "no compiler":
        monkeypatch.setattr(operators, "image_kernels", lambda: None)
    elif cause == "float64":
        model, batch["pixel_values"] = model.double(), batch["pixel_values"].double()
    schedule = assert_trains_plainly(model, batch, **{cause: False} if "_" in cause else {})
    assert schedule.rewritten == ("channels-last",) * (cause in ("fast_convolutions", "no compiler"))


@pytest.mark.parametrize("converted", ["model", "images"])
def test_they_take_what_the_user_has_made_channels_last(converted):
    model, batch = Network(), images()
    if converted == "model":
        model.to(memory_format=torch.channels_last)
    else:
        batch["pixel_values"] = batch["pixel_values"].contiguous(memory_format=torch.channels_last)
    assert assert_trains_plainly(model, batch).rewritten == ("fast convolutions",)


@pytest.mark.parametrize(
    "settings", [{"dilation": 2}, {"stride": (1, 2)}, {"padding": (0, 1)}, {"padding": 3}, {"groups": 4}, {"stride": 3}]
)
def test_other_convolutions_run_in_torch(settings):
    model = Network()
    model.second = nn.Sequential(nn.Conv2d(32, 32, 3, **settings), model.second)
    assert assert_trains_plainly(model, **ALONE).rewritten == WITH_KERNELS


@pytest.mark.parametrize(
    "layer", [partial(nn.Conv2d, 40, 33, 3), partial(nn.Conv2d, 32, 33, 9), partial(nn.BatchNorm2d, 40)]
)
def test_a_wrong_shape_raises_torchs_error(layer):
    model = Network()
    model.second = layer()
    with pytest.raises(RuntimeError) as wanted:
        classify(model, images())
    with wavelet.Wavelet(model, None, classify, **ALONE) as engine, pytest.raises(RuntimeError) as found:
        engine.backward(images())
    assert str(found.value) == str(wanted.value)


@pytest.mark.parametrize("activation", [F.relu, F.relu6, F.silu])
def test_neither_the_normalized_nor_the_activated_images_are_kept(activation):
    def between(model, maps):
        results = (normalized := model.norm(maps)), activation(normalized)
        with torch._C.DisableTorchFunction():
            storages[:] = (torch.multiprocessing.reductions.StorageWeakRef(each.untyped_storage()) for each in results)
        return results[1]

    def loss(model, batch):
        value = classify(model, batch)
        are_freed.append(all(storage.expired() for storage in storages))
        return value

    storages, are_freed = [], []
    assert_trains_plainly(Network(between), loss=loss, **ALONE)
    assert are_freed == [False, True]


@needs_second_wave
def test_whole_batches_overlap_with_them():
    model, plain, batches = Network(), Network(), list(map(images, range(3)))
    with wavelet.Wavelet(model, None, classify, microbatches=1, fast_convolutions=True) as engine:
        for _ in range(2):
            engine.backward_many(batches, scale=1.0)
            for batch in batches:
                classify(plain, batch).backward()
    assert (engine.schedule.waves, engine.schedule.rewritten) == (2, WITH_KERNELS), engine.schedule
    assert_close(gradients(model), gradients(plain))
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


def test_the_users_saved_tensor_hooks_get_torchs_tensors():
    with torch.autograd.graph.saved_tensors_hooks(torch.detach, lambda tensor: tensor):
        assert not assert_trains_plainly(Network(), **ALONE).rewritten
        assert not assert_trains_plainly(Network(), in_layout(torch.channels_last), **ALONE).rewritten


def test_a_weight_that_shrinks_before_the_backward_raises_instead_of_being_read():
    weight, run = nn.Parameter(torch.randn(32, 32, 3, 3)), KernelRun(operators.image_kernels(), None)
    algorithm = Winograd(run.kernels, SquareWindow(3, 1, 1))
    output = FastConvolution.apply(torch.randn(1, 32, 4, 4), weight, None, run, algorithm, None)
    weight.data = weight.data[:8]
    with pytest.raises(RuntimeError, match="has changed its shape"):
        output.sum().backward()


def test_a_large_classifier_behind_the_kernels_adds_to_its_gradient_in_place(monkeypatch):
    model, added, add = Network(), [], Product._add
    model.head.extend([nn.Linear(4, 256), nn.Linear(256, 256)])
    monkeypatch.setattr(Product, "_add", lambda *arguments: added.append(None) or add(*arguments))
    assert_trains_plainly(model, microbatches=1, fast_convolutions=True, audit=None)
    assert len(added) == 1
