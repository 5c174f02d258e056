"""Convolutions get channels-last activations, and the user sees the plain loop's tensors."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.support.texts import assert_close, assert_plain, gradients


class Layouts(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.are_last = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if func.overloadpacket.__name__ == "convolution":
            self.are_last.append(args[0].stride(1) == 1)
        return func(*args, **(kwargs or {}))


def written_through_a_view(maps):
    maps.view(len(maps), -1).mul_(2)
    return maps.flatten(1)


def written_as_a_copy(maps):
    maps.permute(0, 2, 3, 1).contiguous().mul_(2)
    return maps.flatten(1)


def with_own_backward(maps):
    written = written_through_a_view(maps * 1)
    written.square().mean().backward(retain_graph=True)
    return written


CASES = {
    "a view": (lambda maps: maps.view(len(maps), -1), {}, True),
    "turned off": (lambda maps: maps.flatten(1), {"channels_last": False}, False),
    "one wave": (lambda maps: maps.flatten(1), {"waves": 1}, False),
    "a hook": (lambda maps: maps.flatten(1), {}, True),
    "written through a view": (written_through_a_view, {}, True),
    "written as a copy": (written_as_a_copy, {}, True),
    "a backward of its own": (with_own_backward, {}, False),
    "narrow": (lambda maps: maps.flatten(1), {}, False),
    "strides": (lambda maps: maps.as_strided((len(maps), 64), (64, 1)), {}, True),
}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.without_audits(
    "the kernel's own guard must notice it, and an audit would come first", cases=["strides", "written through a view"]
)
def test_the_results_are_the_plain_loops(case):
    flatten, options, is_converted = CASES[case]

    def loss(model, batch):
        with layouts:
            maps = model(batch["images"])
        return {"loss": F.cross_entropy(flatten(maps), batch["classes"]), "maps": maps}

    torch.manual_seed(0)
    width = 16 if case == "narrow" else 32
    stem = nn.Conv2d(3, width, 3, bias=False), nn.BatchNorm2d(width), nn.ReLU(inplace=True)
    model = nn.Sequential(*stem, nn.Conv2d(width, width, 3))
    plain, layouts = copy.deepcopy(model), Layouts()
    if case == "a hook":
        model[1].register_forward_hook(lambda *_: None)
    with wavelet.Wavelet(model, None, loss, fast_convolutions=False, **options) as engine:
        for _ in range(2):
            batch = {"images": torch.randn(6, 3, 8, 8), "classes": torch.arange(6)}
            wanted = loss(plain, batch)
            wanted["loss"].backward()
            found = engine.backward(batch).outputs["maps"]
            torch.testing.assert_close(found, wanted["maps"], check_stride=True)
    assert layouts.are_last[-2:] == [is_converted] * 2
    assert engine.schedule.rewritten == ("channels-last",) * is_converted
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), check_stride=True)
    assert all(each.grad.is_contiguous() for each in model.parameters())
    assert_close(gradients(model), gradients(plain))


class ClipEachSample(torch.autograd.Function):
    @staticmethod
    def forward(ctx, maps):
        return maps.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient / gradient.view(len(gradient), -1).norm(dim=1).clamp(min=1).view(-1, 1, 1, 1)


MIXING = torch.arange(32 * 32.0).sin().view(32, 32, 1, 1) / 8
BETWEEN_CONVOLUTIONS = {
    "a custom backward that views its gradient": (ClipEachSample.apply, 3),
    "that in a reentrant checkpoint": (
        lambda maps: checkpoint(lambda x: F.conv2d(ClipEachSample.apply(x), MIXING), maps, use_reentrant=True),
        3,
    ),
    "instance norm of one image": (F.instance_norm, 1),
    "instance norm of each image": (lambda maps: torch.stack([F.instance_norm(each[None])[0] for each in maps]), 2),
    "batch norm of one image": (lambda maps: F.batch_norm(maps.contiguous(), None, None, training=True)[0][None], 1),
}


@pytest.mark.parametrize("case", BETWEEN_CONVOLUTIONS)
def test_a_backward_gets_its_usual_layout(case):
    between, samples = BETWEEN_CONVOLUTIONS[case]

    def loss(model, images):
        return F.mse_loss(model[1](between(model[0](images)).tanh()), images.repeat(1, 8, 1, 1))

    model = nn.ModuleList([nn.Conv2d(4, 32, 3, padding=1, bias=False), nn.Conv2d(32, 32, 3, padding=1)])
    with wavelet.Wavelet(model, None, loss, microbatches=1, channels_last=True) as engine:
        assert_plain(engine, model, loss, torch.randn(samples, 4, 8, 8), path="whole")
    assert engine.schedule.rewritten == ("channels-last", "fast convolutions")
