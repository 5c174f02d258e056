"""A view that is translated for the packed rows gives the rows of torch's own view, and no other view is translated."""

import pytest
import torch
from torch import Tensor

from wavelet.optimizations.skipping.postponed import TensorType
from wavelet.optimizations.skipping.views import TokenForm, translate_view

ALL = slice(None)
# Each takes a tensor of shape (samples, heads, positions, features), all of which are 4, so that no shape tells.
KEEP_TOKENS = {
    "split features": (Tensor.view, 4, 4, 4, 2, 2),
    "split heads": (Tensor.unflatten, 1, (2, 2)),
    "new dimension": (Tensor.unsqueeze, 1),
    "positions second": (Tensor.transpose, 1, 2),
    "positions last": (Tensor.transpose, -1, -2),
    "features before heads": (Tensor.permute, (0, 3, 2, 1)),
    "half of the features": (Tensor.__getitem__, (..., slice(2, None))),
    "every other feature": (Tensor.__getitem__, (ALL, ALL, ALL, slice(None, None, 2))),
    "one head": (Tensor.__getitem__, (ALL, 1)),
    "new dimension by index": (Tensor.__getitem__, (ALL, ALL, None)),
    "sizes in a list": (Tensor.split, [1, 3], -1),
    "chunks of heads": (Tensor.chunk, 2, 1),
    "repeated heads": (Tensor.repeat_interleave, 2, 1),
    "each head": (Tensor.unbind, 1),
    "each feature": (Tensor.unbind, 3),
    "same size": (Tensor.expand, -1, -1, -1, -1),
    "contiguous": (Tensor.contiguous,),
}
MOVE_TOKENS = {
    "heads joined with samples": (Tensor.flatten, 0, 1),
    "heads joined with positions": (Tensor.reshape, 4, 16, 4),
    "positions joined with features": (Tensor.reshape, 4, 4, 16),
    "positions split": (Tensor.reshape, 4, 8, 2, 4),
    "samples split": (Tensor.reshape, 2, 4, 4, 8),
    "other bits": (Tensor.view, torch.int32),
    "samples second": (Tensor.transpose, 0, 1),
    "positions first": (Tensor.permute, 2, 0, 1, 3),
    "later positions": (Tensor.__getitem__, (ALL, ALL, slice(1, None))),
    "one position": (Tensor.__getitem__, (ALL, ALL, 0)),
    "some samples": (Tensor.__getitem__, slice(2)),
    "dimension before the samples": (Tensor.__getitem__, None),
    "list of features": (Tensor.__getitem__, (..., [1, 0])),
    "flag as index": (Tensor.__getitem__, (ALL, True)),
    "chunks of positions": (Tensor.chunk, 2, 2),
    "chunks of samples": (Tensor.chunk, 2),
    "each position": (Tensor.unbind, -2),
    "expanded in front": (Tensor.expand, 4, -1, -1, -1, -1),
}
DENSE = torch.arange(256.0).view(4, 4, 4, 4)
REAL = torch.arange(4) < torch.tensor([4, 1, 2, 3])[:, None]


def rows_of(tensor, position_dim):
    return tensor.movedim(position_dim, 1)[REAL]


def translated(func, *options):
    return translate_view(func, TokenForm.of(REAL.shape, 2, TensorType.of_rows(rows_of(DENSE, 2))), options, {})


def as_list(results):
    return [results] if isinstance(results, Tensor | TokenForm) else list(results)


@pytest.mark.parametrize("case", KEEP_TOKENS)
def test_a_view_of_the_rows_has_the_rows_of_the_view(case):
    func, *options = KEEP_TOKENS[case]
    on_rows, forms = translated(func, *options)
    rows = rows_of(DENSE, 2)
    found = rows if on_rows is None else on_rows(rows)
    for packed, form, dense in zip(*map(as_list, (found, forms, func(DENSE, *options))), strict=True):
        assert form.shape == dense.shape
        assert form.row_type == TensorType.of_rows(packed)
        assert torch.equal(packed, rows_of(dense, form.position_dim))


def test_a_view_that_may_move_tokens_is_not_translated():
    assert translated(Tensor.__getitem__, (ALL, 1))  # which is remembered, and equal to the flag
    assert [case for case, call in MOVE_TOKENS.items() if translated(*call) is not None] == []
