"""A batch's padding is found once, and holds only for its exact copies."""

from unittest.mock import Mock

import torch

import wavelet
from tests.support.texts import Text, assert_plain, classify, texts
from wavelet.batch import padding
from wavelet.engine.runner.context import BatchContext


def test_a_whole_batch_is_searched_for_padding_once(monkeypatch, large_models):
    model, batch = Text(), texts()
    with wavelet.Wavelet(model, None, classify, microbatches=1, skip=True) as engine:
        assert_plain(engine, model, classify, batch, path="whole skipping")
        monkeypatch.setattr(padding, "_find_side", Mock(wraps=padding._find_side))
        assert_plain(engine, model, classify, batch, path="whole skipping")
    assert padding._find_side.call_count == 1


def test_other_samples_of_the_same_shape_have_their_own_padding():
    ids = torch.tensor([[5, 6, 7, 8, 9, 4], [5, 6, 7, 0, 0, 0]])
    context = BatchContext({"ids": ids}, Mock(modules=[]), None)
    assert [side.left for side in context.sides_of({"ids": ids.clone()})] == [False]
    assert [side.left for side in context.sides_of({"ids": ids.flip(1)})] == [True]
