"""The modules of a network. Each takes the maps and the batch, and `build` makes one from its description.

A description is the name of a layer or a use, or a tuple of a wrapper's name and the descriptions of what it wraps.
"""

from functools import partial

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from .uses import USES, viewed

CHANNELS = 32
"""The fewest with which a network gets the kernels."""
_convolution = partial(nn.Conv2d, CHANNELS, CHANNELS)

CONVOLUTIONS = {
    "3x3": partial(_convolution, 3, padding=1),
    "3x3 without bias": partial(_convolution, 3, padding=1, bias=False),
    "1x1": partial(_convolution, 1),
    "depthwise": partial(_convolution, 3, padding=1, groups=CHANNELS),
    "grouped": partial(_convolution, 3, padding=1, groups=4),
    "dilated": partial(_convolution, 3, padding=2, dilation=2),
    "transposed": partial(nn.ConvTranspose2d, CHANNELS, CHANNELS, 3, padding=1),
}
HALVINGS = {
    "stride 2": partial(_convolution, 3, 2, 1),
    "max pool": partial(nn.MaxPool2d, 3, 2, 1),
    "average pool": partial(nn.AvgPool2d, 3, 2, 1),
    "interpolate": partial(nn.Upsample, scale_factor=0.6, mode="bilinear"),
}
NORMS = {
    "BatchNorm": partial(nn.BatchNorm2d, CHANNELS),
    "GroupNorm": partial(nn.GroupNorm, 4, CHANNELS),
    "InstanceNorm": partial(nn.InstanceNorm2d, CHANNELS, affine=True),
    "fixed BatchNorm": lambda: _FixedBatchNorm(CHANNELS).eval(),
}
SMOOTH_ACTIVATIONS = {"SiLU": nn.SiLU, "SiLU in place": partial(nn.SiLU, inplace=True), "GELU": nn.GELU}
KINKED_ACTIVATIONS = {"ReLU": nn.ReLU, "ReLU in place": partial(nn.ReLU, inplace=True), "ReLU6": nn.ReLU6}
_ENDS = {"stem": partial(nn.Conv2d, 3, CHANNELS, 3, padding=1), "head": partial(nn.Conv2d, CHANNELS, 3, 1)}
_LAYERS = CONVOLUTIONS | HALVINGS | SMOOTH_ACTIVATIONS | KINKED_ACTIVATIONS | _ENDS


class _FixedBatchNorm(nn.BatchNorm2d):
    def train(self, mode=True):
        return super().train(False)


class _Layer(nn.Module):
    def __init__(self, layer):
        super().__init__()
        self.layer = layer

    def forward(self, maps, _):
        return self.layer(maps)


class _Norm(_Layer):
    """In float64 it uses the formula, since torch's kernels misread the same strides in any precision."""

    def forward(self, maps, _):
        if maps.dtype != torch.float64:
            return self.layer(maps)
        with torch.no_grad():
            result = self.layer(maps).clone()  # for its strides and the running statistics
        return result.copy_(
            self._standardized(maps) * self.layer.weight.view(-1, 1, 1) + self.layer.bias.view(-1, 1, 1)
        )

    def _standardized(self, maps):
        layer = self.layer
        if isinstance(layer, _FixedBatchNorm):  # whose statistics stay at zero and one
            return maps * (1 + layer.eps) ** -0.5
        groups = maps.reshape(len(maps), getattr(layer, "num_groups", CHANNELS), -1)
        dimensions = (0, 2) if isinstance(layer, nn.BatchNorm2d) else 2
        variance, mean = torch.var_mean(groups, dimensions, correction=0, keepdim=True)
        return ((groups - mean) * (variance + layer.eps).rsqrt()).reshape(maps.shape)


class _Use(nn.Module):
    def __init__(self, use):
        super().__init__()
        self.use = use

    def forward(self, maps, batch):
        return self.use(maps, batch)


class Chain(nn.Module):
    """Stages in sequence. What a subclass leaves in ``kept`` is compared with the plain loop's, strides included."""

    def __init__(self, descriptions):
        super().__init__()
        self.stages = nn.ModuleList(map(build, descriptions))
        self.kept = None

    def forward(self, maps, batch):
        for stage in self.stages:
            maps = stage(maps, batch)
        return maps


class _Residual(Chain):
    def forward(self, maps, batch):
        result = super().forward(maps, batch)
        return result + maps if result.shape == maps.shape else result


class _Checkpoint(Chain):
    def forward(self, maps, batch):
        return checkpoint(super().forward, maps, batch, use_reentrant=False)


class _ReentrantCheckpoint(Chain):
    def forward(self, maps, batch):
        return checkpoint(super().forward, maps, batch, use_reentrant=maps.requires_grad)


class _WithoutGradient(Chain):
    def forward(self, maps, batch):
        with torch.no_grad():
            return super().forward(maps, batch)


class _Keeping(Chain):
    def forward(self, maps, batch):
        result = super().forward(maps, batch)
        self.kept = result.detach()
        return result


class _TensorHook(Chain):
    def forward(self, maps, batch):
        result = super().forward(maps, batch)
        if result.requires_grad:
            result.register_hook(viewed)
        return result


def _hooked(register, hook, descriptions):
    chain = Chain(descriptions)
    register(chain, hook)
    return chain


def _keep_output(chain, _, output):
    chain.kept = output.detach()


def _keep_gradient(chain, _, gradients):
    (chain.kept,) = gradients


CHECKPOINTS = {"checkpoint": _Checkpoint, "reentrant checkpoint": _ReentrantCheckpoint}
OBSERVERS = {
    "keep": _Keeping,
    "tensor hook": _TensorHook,
    "forward hook that keeps": partial(_hooked, Chain.register_forward_hook, _keep_output),
    "forward hook that views": partial(_hooked, Chain.register_forward_hook, lambda _, __, output: viewed(output)),
    "forward pre-hook": partial(_hooked, Chain.register_forward_pre_hook, lambda _, args: (viewed(args[0]), args[1])),
    "backward hook": partial(_hooked, Chain.register_full_backward_hook, _keep_gradient),
    "backward pre-hook": partial(_hooked, Chain.register_full_backward_pre_hook, lambda _, grads: (viewed(*grads),)),
}
FREEZINGS = {"frozen": lambda descriptions: Chain(descriptions).requires_grad_(False), "no_grad": _WithoutGradient}
_WRAPPERS = {"residual": _Residual} | CHECKPOINTS | OBSERVERS | FREEZINGS


def build(description):
    if isinstance(description, tuple):
        wrapper, *wrapped = description
        return _WRAPPERS[wrapper](wrapped)
    if description in NORMS:
        return _Norm(NORMS[description]())
    if description in _LAYERS:
        return _Layer(_LAYERS[description]())
    return _Use(USES[description])
