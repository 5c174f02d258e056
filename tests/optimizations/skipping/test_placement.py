"""Each rule for an operator says where the tokens really go. All sizes are equal, so that none can give a hint."""

import pytest
import torch
from torch.nn import functional as F

from wavelet.optimizations.skipping.placement import Operand, placement_after, placement_in

SIZE = 4
GRID = SIZE, SIZE
EYE = torch.eye(SIZE)
REVERSED = torch.arange(SIZE).flip(0)
TOKENS = object()
"""Stands for the operand, whose entries all hold the flat position of their token."""

KEEP = {
    "pointwise": (torch.abs, TOKENS),
    "broadcast": (torch.mul, torch.ones(SIZE, 1, 1, 1), TOKENS),
    "cast": (torch.Tensor.double, TOKENS),
    "heads": (torch.Tensor.view, TOKENS, SIZE, SIZE, 2, 2),
    "flattened": (torch.Tensor.flatten, TOKENS, 0, 1),
    "transpose": (torch.Tensor.transpose, TOKENS, 0, -1),
    "mT": (torch.Tensor.mT.__get__, TOKENS),
    "permute": (torch.Tensor.permute, TOKENS, 1, 2, 0),
    "permute by a list": (torch.permute, TOKENS, [2, 0, 1]),
    "movedim": (torch.movedim, TOKENS, 0, -1),
    "expand": (torch.Tensor.expand, TOKENS, SIZE, -1, -1, -1),
    "index": (torch.Tensor.__getitem__, TOKENS, (None, slice(SIZE), Ellipsis, None, 0)),
    "select": (torch.select, TOKENS, 2, 1),
    "reduction": (torch.amax, TOKENS, (2,)),
    "stack": (torch.stack, [TOKENS, TOKENS], 1),
    "cat": (torch.cat, [TOKENS, TOKENS], 2),
    "left factor": (torch.matmul, TOKENS, EYE),
    "einsum": (torch.einsum, "...tf,fg->gt...", TOKENS, EYE),
    "linear": (F.linear, TOKENS, EYE),
    "flipped features": (torch.flip, TOKENS, [2]),
    "padded features": (F.pad, TOKENS, (1, 0), "replicate"),
    "repeated features": (torch.repeat_interleave, TOKENS, 2, 2),
}
LOSE = {
    "flip": (torch.Tensor.flip, TOKENS, 2, 1),
    "roll": (torch.roll, TOKENS, 1, 0),
    "roll of all entries": (torch.roll, TOKENS, 1),
    "shift": (F.pad, TOKENS, (0, 0, 1, -1)),
    "index": (torch.Tensor.__getitem__, TOKENS, (slice(None), REVERSED)),
    "one position": (torch.Tensor.__getitem__, TOKENS, (slice(None), 0, None)),
    "range": (torch.Tensor.__getitem__, TOKENS, (slice(None), slice(1, None))),
    "index_select": (torch.index_select, TOKENS, 1, REVERSED),
    "topk": (torch.topk, TOKENS, SIZE, 1),
    "uneven repeats": (torch.repeat_interleave, TOKENS, torch.tensor([2, 0, 1, 1]), 1),
    "reduction": (torch.sum, TOKENS, 1),
    "maximum": (torch.max, TOKENS, 0),
    "right factor": (torch.matmul, EYE, TOKENS),
    "einsum": (torch.einsum, "st,btf->bsf", EYE, TOKENS),
    "channels": (F.conv1d, TOKENS, EYE[..., None]),
    "keys": (F.scaled_dot_product_attention, EYE.expand(SIZE, -1, -1), TOKENS, TOKENS),
    "shape only": (torch.Tensor.view_as, torch.zeros(SIZE**3), TOKENS),
    "unknown": (torch.rot90, TOKENS),
}


def follow(func, *given):
    """Return the result of a call, and where it is said to have the tokens."""
    tokens = torch.arange(SIZE * SIZE).float().view(*GRID, 1).repeat(1, 1, SIZE)

    def filled(arg):
        if type(arg) is list:
            return list(map(filled, arg))
        return tokens if arg is TOKENS else arg

    args = list(map(filled, given))
    items = [item for arg in args for item in (arg if type(arg) is list else [arg])]
    number = next(number for number, item in enumerate(items) if item is tokens)
    result = func(*args)
    result = result[0] if isinstance(result, tuple) else result
    operand = Operand(args, {}, number, tokens.dim(), result.dim())
    return result, placement_after(func, operand, GRID, placement_in(GRID, tokens.shape), tokens.shape, result.shape)


@pytest.mark.parametrize("case", KEEP)
def test_a_placement_names_the_token_of_each_entry(case):
    result, (sample_stride, position_stride) = follow(*KEEP[case])
    entries = torch.arange(result.numel())
    named = entries // sample_stride % SIZE * SIZE + entries // position_stride % SIZE
    assert result.flatten().tolist() == named.tolist()


@pytest.mark.parametrize("case", LOSE)
def test_an_operator_that_may_move_tokens_loses_their_placement(case):
    assert follow(*LOSE[case])[1] is None
