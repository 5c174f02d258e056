"""The calls with which each safe operator is compared, their operands, and what reads their results."""

import torch
from torch import Tensor
from torch.nn import functional as F

SHAPES = (3, 8, 5, 6), (1, 8, 5, 6), (3, 1, 5, 6), (3, 8, 1, 6), (1, 8, 5, 1), (5, 8, 1, 1)


class Operands:
    """Makes the same values in both dtypes, and keeps the leaves."""

    def __init__(self, shape, frozen, are_parts, dtype):
        self.shape, self.channels = shape, shape[1]
        self.dtype, self.frozen = dtype, frozen
        self.generator = torch.Generator().manual_seed(0)
        self.are_parts = are_parts
        self.leaves = []

    def values(self, *shape):
        return torch.randn(shape, generator=self.generator).to(self.dtype)

    def weight(self, *shape, kind="weights"):
        self.leaves.append(self.values(*shape).requires_grad_(kind != self.frozen))
        return self.leaves[-1]

    def images(self):
        """They come from a convolution that changes no value, and so have our layout."""
        identity = torch.eye(self.channels, dtype=self.dtype).view(self.channels, self.channels, 1, 1)
        images = F.conv2d(self.weight(*self.shape, kind="images"), identity)
        return torch.cat([images, images], 1).chunk(2, 1)[1] if self.are_parts else images

    def affine(self):
        return self.weight(self.channels), self.weight(self.channels)

    def running(self):
        return self.values(self.channels), self.values(self.channels).exp()


def given(*args, **kwargs):
    return lambda func, images, make: func(images, *args, **kwargs)


def joined(*args, **kwargs):
    """Split the images, and join the parts in reverse."""
    dim = kwargs.get("dim", args[1] if args[1:] else 0)
    return lambda func, images, make: torch.cat(func(images, *args, **kwargs)[::-1], dim)


BINARY = [
    given(3.0),
    lambda func, images, make: func(images, make.images().abs() + 1),
    lambda func, images, make: func(images, make.weight(*make.shape).exp()),
    lambda func, images, make: func(images, make.weight(make.channels, 1, 1).exp()),
]
MAY_BE_IN_PLACE = [given(), given(inplace=True)]
CALLS = {  # by the operator's name; any other takes the images alone
    **dict.fromkeys(("add_", "sub_", "mul_", "div_"), BINARY),
    **dict.fromkeys(
        ("add", "sub", "mul", "div"),
        (*BINARY, lambda func, images, make: func(make.weight(len(images), 1, *make.shape[2:]), images.abs() + 1)),
    ),
    **dict.fromkeys(
        ("cat", "concat"),
        (
            lambda func, images, make: func([images, make.images()], dim=1),
            lambda func, images, make: func((make.weight(*make.shape), images), 2),
            lambda func, images, make: func([images]),
        ),
    ),
    **dict.fromkeys(("mean", "sum"), (given(1, keepdim=True), given((2, 3), keepdim=True), given(0), given())),
    **dict.fromkeys(("relu6", "hardtanh", "leaky_relu", "elu", "silu", "mish", "hardswish"), MAY_BE_IN_PLACE),
    **dict.fromkeys(("sqrt", "rsqrt"), (lambda func, images, make: func(images.abs() + 1),)),
    **dict.fromkeys(("pow", "__rsub__", "pixel_shuffle"), (given(2),)),
    **dict.fromkeys(("clamp", "clamp_"), (given(-0.5, 0.5),)),
    **dict.fromkeys(("dropout", "dropout2d"), (given(training=False), *MAY_BE_IN_PLACE)),
    **dict.fromkeys(
        ("conv2d", "conv_transpose2d"),
        (
            lambda func, images, make: func(images, make.weight(make.channels, make.channels, 3, 3), padding=1),
            lambda func, images, make: func(images, make.weight(make.channels, make.channels, 1, 1), stride=2),
            lambda func, images, make: func(
                images, make.weight(make.channels, 1, 3, 3), make.weight(make.channels), 2, 1, groups=make.channels
            ),
        ),
    ),
    "batch_norm": [
        lambda func, images, make: func(images, *make.running(), *make.affine(), training=True),
        lambda func, images, make: func(images, *make.running(), *make.affine()),
        given(None, None, training=True),
    ],
    "group_norm": [lambda func, images, make: func(images, min(2, make.channels), *make.affine()), given(1)],
    "avg_pool2d": [given(3, 2, 1), given(2, ceil_mode=True), given(3, 1, 1, count_include_pad=False)],
    "max_pool2d": [given(3, 2, 1), given(2, ceil_mode=True)],
    "adaptive_avg_pool2d": [given((2, 3)), given(1)],
    "interpolate": [
        *(given(scale_factor=2, mode=mode) for mode in ("nearest", "nearest-exact", "bilinear", "bicubic", "area")),
        given((3, 4), mode="bilinear", antialias=True),
        given(scale_factor=1),
    ],
    "pad": [*(given((1, 0, 0, 1), mode) for mode in ("constant", "reflect", "replicate")), given((0, 0))],
    "chunk": [joined(2, 1), joined(2), joined(3, dim=-1)],
    "split": [joined(3, 1), joined(2, dim=2)],
    "prelu": [lambda func, images, make: func(images, make.weight(make.channels))],
    "to": [given(torch.float64), given("cpu")],
    "type_as": [lambda func, images, make: func(images, make.values(1).double())],
}
READERS = {  # each sends other strides back
    "a safe one": lambda result, images: result.abs(),
    "tokens": lambda result, images: result.flatten(2).transpose(1, 2) if result.dim() == 4 else result,
    "tokens, and the input is restored": lambda result, images: READERS["tokens"](result, images.contiguous()),
}


def name_of(func):
    owners = {"Tensor": Tensor, "torch": torch, "F": F}
    names = (f"{prefix}.{name}" for prefix, owner in owners.items() for name in _names_in(owner, func))
    return next(names)


def _names_in(owner, func):
    return [name for name in (func.__name__, "__pow__") if getattr(owner, name, None) is func]


def with_unambiguous_gradient(read):
    """Torch's own BatchNorm misreads the gradient that the tokens of one image send back, even in float64."""

    def read_a_copy(result, images):
        if result.requires_grad:
            result.register_hook(lambda gradient: gradient.clone(memory_format=torch.contiguous_format))
        return read(result, images)

    return read_a_copy
