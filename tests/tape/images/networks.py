"""A small network with each operator that the kernels take, and its comparison with the plain loop."""

import copy

import torch
from torch import nn
from torch.nn import functional as F

import wavelet

FUSED = {"channels-last", "fast convolutions", "fast normalization", "fused activations", "recomputed activations"}
ALL_KERNELS = {*FUSED, "fast max pooling"}
LAYOUTS = {"usual": torch.contiguous_format, "channels-last": torch.channels_last}
LAYERS = "first", "norm", "activation", "second", "depthwise", "last_norm", "join", "relu", "pool", "dilated"


class Sum(nn.Module):
    def forward(self, maps, shortcut):
        return maps + shortcut


class Network(nn.Module):
    """A residual block between two convolutions. ``between`` may replace its first normalization and activation."""

    def __init__(self, activation=nn.ReLU, norm=nn.BatchNorm2d, between=None):
        super().__init__()
        torch.manual_seed(0)
        self.between = between or (lambda model, maps: model.activation(model.norm(maps)))
        self.first, self.norm, self.activation = nn.Conv2d(3, 32, 3, padding=1, bias=False), norm(32), activation()
        self.second = nn.Conv2d(32, 32, 3, padding="same")
        self.depthwise, self.last_norm = nn.Conv2d(32, 32, 3, 1, 1, groups=32, bias=False), norm(32)
        self.join, self.relu, self.pool = Sum(), nn.ReLU(), nn.MaxPool2d(3, 2, 1)
        self.dilated = nn.Conv2d(32, 4, (3, 1), padding=(2, 0), dilation=2)
        for parameter in (*self.norm.parameters(), *self.last_norm.parameters()):
            nn.init.normal_(parameter)

    def forward(self, images):
        shortcut = self.second(self.between(self, self.first(images)))
        maps = self.relu(self.join(self.last_norm(self.depthwise(shortcut)), shortcut))
        return self.dilated(self.pool(maps))


def group_norm(channels):
    return nn.GroupNorm(4, channels)


def fixed_norm(channels):
    norm = nn.BatchNorm2d(channels).eval()
    norm.running_mean.normal_()
    norm.running_var.uniform_(0.5, 2)
    return norm


def pixels(seed=0, layout="usual", channels=3):
    images = torch.randn(3, channels, 5, 6, generator=torch.Generator().manual_seed(seed))
    return images.contiguous(memory_format=LAYOUTS[layout])


def score(output):
    return F.mse_loss(output, torch.linspace(-1, 1, output.numel()).view(output.shape))


def train(model):
    output = model(pixels())
    score(output).backward()
    return output


def kept_results(layer):
    """Return a list to which a forward hook adds the layer's results, without reading them."""
    kept = []
    layer.register_forward_hook(lambda _, __, output: kept.append(output))
    return kept


def assert_as_plain(model, scenario=train, kernels=ALL_KERNELS, **switches):
    """Compare what a scenario returns, the gradients and the buffers. Return the counts of the kernels."""
    optimized = wavelet.optimize(copy.deepcopy(model), **switches)
    wanted, found = (_outcome(side, scenario) for side in (model, optimized))
    assert_same(found, wanted)
    counts = wavelet.savings(optimized).kernels
    assert set(kernels) <= set(counts)
    return counts


def assert_same(found, wanted, name=""):
    """Compare nested results. Tensors must have the same strides, and differ by little for their norm."""
    if isinstance(wanted, dict):
        assert found.keys() == wanted.keys(), name
        for key in wanted:
            assert_same(found[key], wanted[key], f"{name} {key}")
    elif isinstance(wanted, (tuple, list)):
        assert len(found) == len(wanted), name
        for place, pair in enumerate(zip(found, wanted, strict=True)):
            assert_same(*pair, f"{name} {place}")
    elif isinstance(wanted, torch.Tensor):
        assert (found.shape, found.dtype, found.requires_grad) == (wanted.shape, wanted.dtype, wanted.requires_grad)
        assert found.squeeze().stride() == wanted.squeeze().stride(), name
        found, wanted = found.detach().double(), wanted.detach().double()
        assert torch.dist(found, wanted) <= 2e-4 * wanted.norm() + 2e-5, name
    else:
        assert found == wanted, name


def _outcome(model, scenario):
    torch.manual_seed(0)
    returned = scenario(model)
    gradients = {name: weight.grad for name, weight in model.named_parameters()}
    return {"returned": returned, "gradients": gradients, "buffers": dict(model.named_buffers())}
