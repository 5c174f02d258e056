"""Weights are cut by rows into pieces that have the minimum size and together cover each weight."""

import pytest
import torch
from torch import nn

from wavelet.exchange.buckets import cut

SHAPES = [(), (0, 3), (1,), (7,), (1000,), (10, 0), (1, 64), (13, 5), (64, 3, 2, 2)]


@pytest.mark.parametrize("least", [1, 16, 60, 100, 10**6])
@pytest.mark.parametrize("channels_last", [False, True])
def test_pieces_are_the_whole(least, channels_last):
    weights = [nn.Parameter(torch.randn(shape)) for shape in SHAPES]
    if channels_last:
        weights[-1].data = weights[-1].detach().contiguous(memory_format=torch.channels_last)
    pieces = cut(weights, least)
    assert [piece.parameter for piece in pieces] == sorted(piece.parameter for piece in pieces)
    for index, weight in enumerate(weights):
        views = [piece.of(weights) for piece in pieces if piece.parameter == index]
        assert views
        if weight.dim():
            assert torch.equal(torch.cat(views), weight)
        row = weight[0].nbytes if weight.dim() and len(weight) else weight.nbytes
        for view in views:
            assert view.nbytes >= min(least, weight.nbytes)
            assert view.nbytes < 2 * (least + row) or len(views) == 1


def test_pieces_are_written_where_they_lie():
    weight = nn.Parameter(torch.zeros(4, 2))
    *_, last = cut([weight], 16)
    last.of([weight]).fill_(1)
    assert weight.tolist() == [[0, 0], [0, 0], [1, 1], [1, 1]]
