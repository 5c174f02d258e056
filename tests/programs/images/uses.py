"""What a user's code may do with feature maps between two layers.

Each function takes the maps and the batch, and returns maps with as many channels. It is legal in any layout, but its
result may depend on the layout. ``batch["num_dropped"]`` is zero in the first batches, so that a lost write shows
only later, without any new line of code.
"""

from functools import partial

import numpy
import torch
from torch.nn import functional as F


def ramp(maps):
    """Return a factor for each element, which shows the order in which a vector has them."""
    return torch.linspace(0.5, 1.5, maps.numel(), dtype=maps.dtype)


def viewed(maps, _=None):
    try:
        vector = maps.view(-1)
    except RuntimeError:  # the result shows whether the plain loop has come here too
        return 0.8 * maps
    return (vector * ramp(maps)).view(maps.shape)


def _as_tokens(maps, _):
    tokens = F.layer_norm(maps.flatten(2).transpose(1, 2), maps.shape[1:2])
    return tokens.transpose(1, 2).reshape(maps.shape)


def _attended(maps, _):
    tokens = maps.flatten(2).mT
    return F.scaled_dot_product_attention(tokens, tokens, tokens).mT.unflatten(2, maps.shape[2:])


def _gated_halves(maps, _):
    first, second = maps.chunk(2, 1)
    return torch.cat([second, first * second.sigmoid()], 1)


def _in_memory_order(maps, batch):
    dense = maps.clone()
    vector = dense.as_strided((dense.numel(),), (1,))
    return dense + _strength(batch) * vector.view(maps.shape)


def _strength(batch):
    return batch["num_dropped"].max().clamp(max=1) / 2


VIEWS = {
    "view": viewed,
    "reshape": lambda maps, _: maps.reshape(len(maps), 4, -1).tanh().reshape_as(maps),
    "shuffle channels": lambda maps, _: maps.unflatten(1, (2, -1)).transpose(1, 2).flatten(1, 2),
    "chunk": _gated_halves,
    "crop": lambda maps, _: F.pad(maps, (1, 0, 0, 1), mode="replicate")[..., 1:, :-1],
    "expand": lambda maps, _: maps.mean((2, 3), keepdim=True).sigmoid().expand_as(maps) * maps,
    "as_strided": _in_memory_order,
    "annotated images": lambda maps, batch: maps[batch["is_annotated"][: len(maps)]],
    "first images": lambda maps, batch: maps[: int(batch["is_annotated"].sum())],
}
PERMUTATIONS = {
    "tokens": _as_tokens,
    "attention": _attended,
    "permute": lambda maps, _: F.layer_norm(maps.permute(0, 2, 3, 1), maps.shape[1:2]).permute(0, 3, 1, 2),
    "transpose": lambda maps, _: maps.transpose(2, 3),
    "flip and roll": lambda maps, _: maps.flip(3).roll(1, 2),
    "pixel shuffle": lambda maps, _: F.pixel_unshuffle(F.pixel_shuffle(maps, 2).tanh(), 2),
}
LAYOUTS = {
    "contiguous": lambda maps, _: maps.contiguous(),
    "clone": lambda maps, _: maps.clone(),
    "contiguous clone": lambda maps, _: maps.clone(memory_format=torch.contiguous_format),
    "to channels-last": lambda maps, _: maps.contiguous(memory_format=torch.channels_last),
    "through float64": lambda maps, _: maps.double().tanh().to(maps.dtype),
    "ask for the layout": lambda maps, batch: maps * (1 + _strength(batch) * maps.is_contiguous()),
}

_ALIASES = {
    "flatten": lambda tensor: tensor.flatten(),
    "reshape": lambda tensor: tensor.reshape(len(tensor), -1),
    "contiguous": lambda tensor: tensor.contiguous(),
    "permute and reshape": lambda tensor: tensor.permute(0, 2, 3, 1).reshape(-1),
    "slice": lambda tensor: tensor[:, ::2],
}
"""Each but the last makes a view in one layout, and a copy in the other."""


def _drop(alias, batch):
    """Zero so many eighths of the last dimension."""
    alias[..., : alias.shape[-1] * int(batch["num_dropped"].max()) // 8] = 0


def _write_through(alias_of, maps, batch):
    _drop(alias_of(maps), batch)
    return maps


def _write_under_view(maps, batch):
    rows = maps.flatten(1)
    _drop(maps, batch)
    return rows.reshape(maps.shape)


WRITES = {
    **{f"write through {name}": partial(_write_through, alias_of) for name, alias_of in _ALIASES.items()},
    "write through detach": partial(_write_through, lambda maps: maps.detach().flatten()),
    "write under a view": _write_under_view,
    "add_": lambda maps, _: maps.add_(maps.mean(1, keepdim=True)),
}

_MASK_SOURCES = {
    "ones_like": lambda maps, dtype: torch.ones_like(maps, dtype=dtype),
    "a comparison": lambda maps, dtype: (maps < torch.inf).to(dtype),
}


def _masked(source, dtype, alias_of, maps, batch):
    mask = source(maps, dtype)
    _drop(alias_of(mask), batch)
    return maps * mask.to(maps.dtype)


MASKS = {
    f"{dtype} mask from {origin}, written through {alias}": partial(_masked, source, dtype, alias_of)
    for dtype in (torch.bool, torch.uint8, torch.int64, torch.float16, torch.float32)
    for origin, source in _MASK_SOURCES.items()
    for alias, alias_of in _ALIASES.items()
}
SELECTIONS = {
    "where": lambda maps, _: torch.where(maps > 0, maps, maps.tanh()),
    "masked_fill": lambda maps, _: maps * maps.masked_fill(maps < 0, 0).tanh(),
    "index with a mask": lambda maps, _: maps + maps[maps > 0].square().sum() / maps.numel(),
}
"""Their derivatives are continuous at zero, where rounding may flip the mask."""


def _read_by_numpy(maps, batch):
    in_memory_order = numpy.tanh(maps.detach().numpy().ravel("K"))
    return maps + _strength(batch) * torch.from_numpy(in_memory_order).view(maps.shape)


def _masked_by_numpy(maps, batch):
    mask = numpy.ones_like(numpy.asarray(maps.detach()))
    _drop(mask.reshape(-1), batch)
    return maps * torch.from_numpy(mask)


NUMPY = {"read by NumPy": _read_by_numpy, "mask from NumPy": _masked_by_numpy}

# Numbers are drawn in float32, so that the reference in float64 gets the same ones.
DRAWS = {
    "randn_like": lambda maps, _: maps + 0.3 * torch.randn_like(maps, dtype=torch.float32),
    "randn": lambda maps, _: 0.3 * torch.randn(maps.shape) + maps,
    "uniform_": lambda maps, _: maps * torch.empty_like(maps, dtype=torch.float32).uniform_(0.5, 1.5),
    "log_normal_": lambda maps, _: maps * torch.empty_like(maps, dtype=torch.float32).log_normal_(0, 0.2),
    "boolean bernoulli_": lambda maps, _: maps * torch.empty_like(maps, dtype=torch.bool).bernoulli_(0.8),
}
DROPOUTS = {
    "dropout": lambda maps, _: F.dropout(maps, 0.3),
    "dropout in place": lambda maps, _: F.dropout(maps, 0.3, inplace=True),
    "dropout2d": lambda maps, _: F.dropout2d(maps, 0.3),
    "alpha dropout": lambda maps, _: F.alpha_dropout(maps, 0.1, training=True),
}


class _Viewed(torch.autograd.Function):
    @staticmethod
    def forward(_, maps):
        return viewed(maps).clone()

    @staticmethod
    def backward(_, gradient):
        return viewed(gradient)


class _Sine(torch.autograd.Function):
    @staticmethod
    def forward(context, maps):
        context.save_for_backward(maps)
        return maps.sin()

    @staticmethod
    def backward(context, gradient):
        (maps,) = context.saved_tensors
        return viewed(maps.cos()) * gradient


class _Reversed(torch.autograd.Function):
    @staticmethod
    def forward(_, maps):
        return maps.view_as(maps)

    @staticmethod
    def backward(_, gradient):
        return -0.5 * gradient


FUNCTIONS = {
    "function that views": lambda maps, _: _Viewed.apply(maps),
    "function that saves": lambda maps, _: _Sine.apply(maps),
    "gradient reversal": lambda maps, _: _Reversed.apply(maps),
}

FAMILIES = VIEWS, PERMUTATIONS, LAYOUTS, WRITES, MASKS, SELECTIONS, NUMPY, DRAWS, DROPOUTS, FUNCTIONS
USES = {name: use for family in FAMILIES for name, use in family.items()}
